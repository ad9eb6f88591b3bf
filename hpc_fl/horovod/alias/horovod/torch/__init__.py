"""Aliases of ``horovod.torch`` and its submodules to hpc_fl.horovod."""

import sys

import hpc_fl.horovod

sys.modules[__name__] = hpc_fl.horovod
for _name in ("compression", "functions", "mpi_ops", "optimizer", "sync_batch_norm"):
    sys.modules[f"{__name__}.{_name}"] = hpc_fl.horovod
for _name in ("elastic", "elastic.sampler", "elastic.state"):
    sys.modules[f"{__name__}.{_name}"] = hpc_fl.horovod.elastic
