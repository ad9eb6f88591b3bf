"""Algorithms: one file each, its paper cited on top.

Names are loaded when they are first used: the algorithms' specifications need neither NumPy nor torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from hpc_fl.strategies.admm import ADMM as ADMM
    from hpc_fl.strategies.adpsgd import ADPSGD as ADPSGD
    from hpc_fl.strategies.d2 import D2 as D2
    from hpc_fl.strategies.decentralised import MODEL as MODEL
    from hpc_fl.strategies.decentralised import Decentralised as Decentralised
    from hpc_fl.strategies.decentralised import LocalWorkResult as LocalWorkResult
    from hpc_fl.strategies.decentralised import Own as Own
    from hpc_fl.strategies.decentralised import buffers_of as buffers_of
    from hpc_fl.strategies.decentralised import schedule_of as schedule_of
    from hpc_fl.strategies.diloco import DiLoCo as DiLoCo
    from hpc_fl.strategies.distil import Distil as Distil
    from hpc_fl.strategies.ditto import Ditto as Ditto
    from hpc_fl.strategies.dpsgd import DPSGD as DPSGD
    from hpc_fl.strategies.easgd import EASGD as EASGD
    from hpc_fl.strategies.ensemble import Ensemble as Ensemble
    from hpc_fl.strategies.fedasync import FedAsync as FedAsync
    from hpc_fl.strategies.fedavg import FedAvg as FedAvg
    from hpc_fl.strategies.fedavgm import FedAvgM as FedAvgM
    from hpc_fl.strategies.fedbuff import FedBuff as FedBuff
    from hpc_fl.strategies.feddyn import FedDyn as FedDyn
    from hpc_fl.strategies.fednova import FedNova as FedNova
    from hpc_fl.strategies.fedopt import FedAdagrad as FedAdagrad
    from hpc_fl.strategies.fedopt import FedAdam as FedAdam
    from hpc_fl.strategies.fedopt import FedYogi as FedYogi
    from hpc_fl.strategies.fedprox import FedProx as FedProx
    from hpc_fl.strategies.fedsgd import FedSGD as FedSGD
    from hpc_fl.strategies.gradient_tracking import GradientTracking as GradientTracking
    from hpc_fl.strategies.noloco import NoLoCo as NoLoCo
    from hpc_fl.strategies.quasi_global import QuasiGlobal as QuasiGlobal
    from hpc_fl.strategies.scaffold import Scaffold as Scaffold
    from hpc_fl.strategies.sgp import SGP as SGP
    from hpc_fl.strategies.strategy import Strategy as Strategy

_HOME: Final = {
    **dict.fromkeys(
        ("MODEL", "Decentralised", "LocalWorkResult", "Own", "buffers_of", "schedule_of"), "decentralised"
    ),
    **dict.fromkeys(("FedAdagrad", "FedAdam", "FedYogi"), "fedopt"),
    "GradientTracking": "gradient_tracking", "QuasiGlobal": "quasi_global",
}  # fmt: skip
"""Where a name is found, if that is not the file of its name."""


def __getattr__(name: str) -> Any:
    home = f"{__name__}.{_HOME.get(name, name.lower())}"
    try:
        return getattr(import_module(home), name)
    except ModuleNotFoundError as error:
        if error.name != home:
            raise
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}") from None
