"""Federated and decentralised algorithms. Each has its own module, which cites its paper.

The names are imported lazily, so that reading the strategies' specifications loads neither NumPy nor torch.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.strategies.admm import ADMM
    from hpc_fl.strategies.adpsgd import ADPSGD
    from hpc_fl.strategies.d2 import D2
    from hpc_fl.strategies.decentralised import MODEL, Decentralised, LocalWorkResult, Own, buffers_of
    from hpc_fl.strategies.diloco import DiLoCo
    from hpc_fl.strategies.distil import Distil
    from hpc_fl.strategies.ditto import Ditto
    from hpc_fl.strategies.dpsgd import DPSGD
    from hpc_fl.strategies.easgd import EASGD
    from hpc_fl.strategies.ensemble import Ensemble
    from hpc_fl.strategies.fedasync import FedAsync
    from hpc_fl.strategies.fedavg import FedAvg
    from hpc_fl.strategies.fedavgm import FedAvgM
    from hpc_fl.strategies.fedbuff import FedBuff
    from hpc_fl.strategies.feddyn import FedDyn
    from hpc_fl.strategies.fednova import FedNova
    from hpc_fl.strategies.fedopt import FedAdagrad, FedAdam, FedYogi
    from hpc_fl.strategies.fedprox import FedProx
    from hpc_fl.strategies.fedsgd import FedSGD
    from hpc_fl.strategies.gradient_tracking import GradientTracking
    from hpc_fl.strategies.noloco import NoLoCo
    from hpc_fl.strategies.quasi_global import QuasiGlobal
    from hpc_fl.strategies.scaffold import Scaffold
    from hpc_fl.strategies.schedule import schedule_of
    from hpc_fl.strategies.sgp import SGP
    from hpc_fl.strategies.strategy import Strategy

__all__ = [
    "ADMM", "ADPSGD", "D2", "DPSGD", "EASGD", "MODEL", "SGP", "Decentralised", "DiLoCo", "Distil", "Ditto",
    "Ensemble", "FedAdagrad", "FedAdam", "FedAsync", "FedAvg", "FedAvgM", "FedBuff", "FedDyn", "FedNova",
    "FedProx", "FedSGD", "FedYogi", "GradientTracking", "LocalWorkResult", "NoLoCo", "Own", "QuasiGlobal",
    "Scaffold", "Strategy", "buffers_of", "schedule_of",
]  # fmt: skip

__getattr__, __dir__ = lazy_exports(__name__)
