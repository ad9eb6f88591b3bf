"""The training runs into which faults are injected, and those that are timed."""

from collections.abc import Mapping
from typing import Any, Final

from hpc_fl.bench.processes import synthetic_run

HOSTS: Final = 4
"""The hosts with a worker, numbered from 1."""
STORE_HOST: Final = HOSTS + 1
"""The host of the coordinator and its store."""
PARTIES: Final = 12
"""The parties of every run. They can be divided evenly among 2, 3 and 4 ranks."""
ENDLESS: Final = 10**6
CHECKPOINT_EVERY: Final = 10

_TOPK: Final = {"codec": {"name": "topk", "ratio": 0.1}}
_ONEBIT: Final = {"codec": "onebit"}
_REPLICATE: Final = {"residuals": "replicate"}
WORKLOADS: Final[Mapping[str, Mapping[str, Any]]] = {
    "fedavg": {},
    "scaffold": {"strategy": "scaffold"},
    "topk": {"exchange": _TOPK},
    "topk-replicate": {"exchange": _TOPK, "elastic": _REPLICATE},
    "onebit": {"exchange": _ONEBIT},
    "onebit-replicate": {"exchange": _ONEBIT, "elastic": _REPLICATE},
    "gossip": {"strategy": "dpsgd", "exchange": {"topology": "ring"}},
    "diloco": {"strategy": "diloco", "training": {"keep_optimizer": True}},
}
"""The settings that distinguish each workload."""

TIMED_SHAPE: Final = (784, 128, 10)
"""The widths of the MLP whose recovery is timed."""
TIMED_STEPS: Final = 2
TIMED_BATCH: Final = 16


def checked_run(workload: str) -> dict[str, Any]:
    """Return the settings of a workload with short rounds, whose result is compared with a recomputation.

    The problem is strongly convex, so rounding errors do not grow. The classes overlap and the learning rate
    is constant, so the model moves in every round, however long the run lasts.
    """
    settings = _endless_run(32, steps=2, batch_size=4, model="logistic")
    settings["data"]["noise"] = 8.0
    settings["training"]["optimizer"] = {"lr": 0.002, "momentum": 0.5, "weight_decay": 1.0}
    settings["checkpoint"]["every"] = CHECKPOINT_EVERY
    return merged(settings, WORKLOADS[workload])


def timed_run() -> dict[str, Any]:
    """Return the settings of the FedAvg run whose recovery is timed. It writes no periodic checkpoints."""
    features, hidden, _ = TIMED_SHAPE
    model = {"name": "mlp", "hidden": [hidden]}
    return _endless_run(features, steps=TIMED_STEPS, batch_size=TIMED_BATCH, model=model)


def long_rounds(strategy: str, steps: int, rounds: int) -> dict[str, Any]:
    """Return the settings of a run with a million parameters, in which each party takes ``steps`` steps."""
    model = {"name": "mlp", "hidden": [1024, 256]}
    settings = _endless_run(784, steps=steps, batch_size=32, model=model)
    return settings | {"strategy": strategy, "rounds": rounds}


def merged(settings: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``settings`` with the entries of ``overrides``. Sections that both have are merged."""
    sections = {
        key: {**settings[key], **value} for key, value in overrides.items() if _is_section(settings, key)
    }
    return {**settings, **overrides, **sections}


def _is_section(settings: Mapping[str, Any], key: str) -> bool:
    return isinstance(settings.get(key), Mapping)


def _endless_run(features: int, *, steps: int, batch_size: int, model: object) -> dict[str, Any]:
    settings = synthetic_run(PARTIES, 64 * PARTIES, features, model=model, rounds=ENDLESS)
    training = {"steps": steps, "batch_size": batch_size, "executor": "loop", "optimizer": {"lr": 0.01}}
    return settings | {
        "training": training,
        "comm": {"threads": 1},
        "evaluate": {"every": ENDLESS, "parties": False},
        "checkpoint": {"every": ENDLESS, "best": False},
    }
