"""Aliases of ``horovod.common.exceptions`` and ``horovod.common.process_sets`` to hpc_fl.horovod."""

import sys

import hpc_fl.horovod

for _name in ("exceptions", "process_sets"):
    sys.modules[f"{__name__}.{_name}"] = hpc_fl.horovod
