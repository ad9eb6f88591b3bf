"""High-performance federated and decentralised training over MPI.

Names are loaded when they are first used: ``import hpc_fl`` does not import torch.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from hpc_fl.comm.launch.one_host import confine_to_host

if TYPE_CHECKING:
    from hpc_fl import ddp
    from hpc_fl.config import Config, load_config, make_config
    from hpc_fl.core.flat import FlatModel
    from hpc_fl.data import (
        ArraySource,
        Dataset,
        LoaderOptions,
        LocalData,
        LocalParty,
        from_arrays,
        from_torch,
    )
    from hpc_fl.engine.callbacks.base import Callback
    from hpc_fl.engine.federation import Federation
    from hpc_fl.engine.outcome import Outcome
    from hpc_fl.engine.session import Result, train
    from hpc_fl.errors import HpcFlError
    from hpc_fl.models.int8 import load_weights
    from hpc_fl.training.evaluation.function import EvaluationBatches, EvaluationContext
    from hpc_fl.training.executors.function import Batches, LocalContext
    from hpc_fl.training.server_function import ServerContext

__version__: Final = "0.12.0"

# By default an idle OpenMP thread spins for 3 ms before it sleeps, which slows down other jobs on the same
# cores many times over. This value is about 10 us. OpenMP reads it when torch is imported.
if not {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"} & os.environ.keys():
    os.environ["GOMP_SPINCOUNT"] = "1000"

# MPI reads these settings when it starts, which a script may do by importing mpi4py itself.
confine_to_host(may_spawn=True)

# A batch job starts its script with SIGUSR1 ignored, but a container's runtime may have reset that.
# By default that signal would kill the process. The variable is set only in the jobs of hpc-fl submit.
if "HPC_FL_JOB_NOTES" in os.environ and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
    with suppress(ValueError):  # Only the main thread can set handlers.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)

_NAMES: Final = {
    "config": ("Config", "load_config", "make_config"),
    "data": (
        "ArraySource",
        "Dataset",
        "LoaderOptions",
        "LocalData",
        "LocalParty",
        "from_arrays",
        "from_torch",
    ),
    "errors": ("HpcFlError",),
    "engine.callbacks.base": ("Callback",),
    "engine.federation": ("Federation",),
    "engine.outcome": ("Outcome",),
    "core.flat": ("FlatModel",),
    "models.int8": ("load_weights",),
    "engine.session": ("Result", "train"),
    "training.evaluation.function": ("EvaluationBatches", "EvaluationContext"),
    "training.executors.function": ("Batches", "LocalContext"),
    "training.server_function": ("ServerContext",),
}
"""The public names, by the module that defines them."""

__all__ = [
    "ArraySource",
    "Batches",
    "Callback",
    "Config",
    "Dataset",
    "EvaluationBatches",
    "EvaluationContext",
    "Federation",
    "FlatModel",
    "HpcFlError",
    "LoaderOptions",
    "LocalContext",
    "LocalData",
    "LocalParty",
    "Outcome",
    "Result",
    "ServerContext",
    "__version__",
    "ddp",
    "from_arrays",
    "from_torch",
    "load_config",
    "load_weights",
    "make_config",
    "train",
]


def __getattr__(name: str) -> Any:
    if name == "ddp":
        return import_module("hpc_fl.ddp")
    for module, names in _NAMES.items():
        if name in names:
            return getattr(import_module(f"hpc_fl.{module}"), name)
    raise AttributeError(f"module 'hpc_fl' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
