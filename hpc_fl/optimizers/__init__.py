"""Distributed optimisers for data-parallel training loops that communicate in ``step()``.

FedAvg, DiLoCo, 1-bit Adam, gossip and the other methods that wrap a user's own loop belong here. The
algorithms that :func:`hpc_fl.train` runs are in :mod:`hpc_fl.strategies`.

The sub-packages hold DiLoCo (``diloco``), federated parties (``parties``), the 1-bit optimisers (``onebit``),
and the gradient buckets that :mod:`hpc_fl.ddp` and :mod:`hpc_fl.horovod` share (``buckets``).
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.elastic.scripts import RunStopped
    from hpc_fl.optimizers.asynchronous import AsynchronousOptimizer
    from hpc_fl.optimizers.decentralised import DecentralisedOptimizer
    from hpc_fl.optimizers.diloco.elastic import ElasticDiLoCo
    from hpc_fl.optimizers.diloco.optimizer import DiLoCo
    from hpc_fl.optimizers.onebit.adam import OneBitAdam
    from hpc_fl.optimizers.onebit.lamb import OneBitLamb
    from hpc_fl.optimizers.onebit.moments import Moments
    from hpc_fl.optimizers.onebit.zero_one_adam import ZeroOneAdam
    from hpc_fl.optimizers.parties.fedavg import FedAvg
    from hpc_fl.optimizers.parties.mesh import party_mesh
    from hpc_fl.optimizers.synchronous import SynchronousOptimizer
    from hpc_fl.training.optim import Combined

__all__ = [
    "AsynchronousOptimizer",
    "Combined",
    "DecentralisedOptimizer",
    "DiLoCo",
    "ElasticDiLoCo",
    "FedAvg",
    "Moments",
    "OneBitAdam",
    "OneBitLamb",
    "RunStopped",
    "SynchronousOptimizer",
    "ZeroOneAdam",
    "party_mesh",
]

__getattr__, __dir__ = lazy_exports(__name__)
