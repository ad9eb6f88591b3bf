"""The tasks of ``hpc-fl bench compression``, and one run of a task on four ranks."""

import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from torch import nn

from hpc_fl.bench.gossip.defaults import pooled_fashion
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.data import Dataset, from_arrays, text
from hpc_fl.engine.assemble.exchanges.delay import accuracy_warnings
from hpc_fl.engine.assemble.exchanges.step_ahead import may_step_ahead
from hpc_fl.engine.session import train
from hpc_fl.models import mlp

RANKS: Final = 4
DENSE: Final = "identity"
CODECS: Final[Mapping[str, Any]] = {
    "onebit": "onebit",
    "topk": "topk",
    "qtopk": "qtopk",
    "fourbit": {"name": "qsgd", "width": 4, "rounding": "nearest"},
}
"""The coarse codecs, and the finer one that the warnings recommend where those lose."""
_SECONDS: Final = 600.0
_FEATURES: Final = 256
_SUMMED_MOMENTUM: Final = ("fedavgm", "diloco")
"""The strategies whose momentum multiplies a steady update by about ten, so that Adam needs a lower rate."""


@cache
def _regression(_: Path) -> Dataset:
    """Return a linear regression whose features have spreads from 1/30 to 1, and matter equally."""
    rng = np.random.default_rng(0)
    spreads = rng.permutation(np.logspace(-1.5, 0, _FEATURES))
    x = rng.normal(size=(6000, _FEATURES))
    y = x @ rng.normal(size=_FEATURES) / np.sqrt(_FEATURES) + 0.1 * rng.normal(size=len(x))
    x, y = (x * spreads).astype(np.float32), y.astype(np.float32)
    return from_arrays("unequal scales", x[:4000], y[:4000], x[4000:], y[4000:])


@cache
def _characters(_: Path) -> Dataset:
    return text(length=32)


@dataclass(frozen=True)
class Task:
    """A data set with its model and its local training.

    Attributes:
        data: Loads the data, given the folder of Fashion-MNIST.
        model: Builds the model, or None if ``settings`` name it.
        settings: Keys of the configuration.
        rates: The learning rates of local SGD and of local Adam.
        batch_size: The samples of each of a round's five local steps.
        by_accuracy: Whether the task is judged by its accuracy in per cent, and not by its loss.
    """

    data: Callable[[Path], Dataset]
    model: Callable[[], nn.Module] | None
    settings: Mapping[str, Any]
    rates: Mapping[str, float]
    batch_size: int = 32
    by_accuracy: bool = False


TASKS: Final[Mapping[str, Task]] = {
    "fashion": Task(
        pooled_fashion,
        partial(mlp, (1, 14, 14), 10, hidden=(48,)),
        {"partition": {"name": "dirichlet", "alpha": 0.3, "min_samples": 8}},
        {"SGD": 0.1, "Adam": 0.01},
        by_accuracy=True,
    ),
    "characters": Task(
        _characters,
        None,
        {"partition": "natural", "model": {"name": "transformer", "width": 32, "depth": 1, "heads": 2}},
        {"SGD": 0.3, "Adam": 0.01},
        batch_size=8,
    ),
    "regression": Task(
        _regression, partial(nn.Linear, _FEATURES, 1), {"partition": "shuffle"}, {"SGD": 0.1, "Adam": 0.01}
    ),
}


class Case(NamedTuple):
    """One kind of run. Whatever it does not name has its default."""

    task: str
    rounds: int
    strategy: str
    optimizer: str
    codec: str

    def config(self, seed: int) -> Config:
        """Return the configuration of a silent run that is evaluated once, or raise ConfigError."""
        task = TASKS[self.task]
        lowered = self.optimizer == "Adam" and self.strategy in _SUMMED_MOMENTUM
        optimizer = {"name": self.optimizer, "lr": task.rates[self.optimizer] / (10 if lowered else 1)}
        training = {"batch_size": task.batch_size, "executor": "loop"}
        local_steps = {} if self.strategy == "fedsgd" else {"steps": 5, "optimizer": optimizer}
        settings = {
            "seed": seed,
            "parties": RANKS,
            "rounds": self.rounds,
            "strategy": self.strategy,
            "training": training | local_steps,
            "exchange": {"codec": CODECS.get(self.codec, DENSE)},
            "evaluate": {"every": self.rounds, "parties": False},
            "checkpoint": {"every": None},
            "comm": {"threads": 1},
            "telemetry": {"progress": False, "report": False, "tensorboard": False},
        }
        return make_config(settings | dict(task.settings))

    def warns(self) -> bool:
        """Return whether such a run warns at its start that compression may cost accuracy."""
        config = self.config(0)
        return any(accuracy_warnings(config, RANKS, starts_ahead=may_step_ahead(config, RANKS)))


def final_score(case: Case, seed: int, fashion: Path) -> float:
    """Train a case, and return the final accuracy in per cent or the final loss."""
    task, config = TASKS[case.task], case.config(seed)
    dataset = task.data(fashion)
    with tempfile.TemporaryDirectory() as folder:

        def rank(transport: Transport) -> float:
            result = train(
                config, model=task.model, dataset=dataset, run_dir=Path(folder, "run"), transport=transport
            )
            return 100 * (result.accuracy or 0.0) if task.by_accuracy else result.loss

        # The dense result does not depend on the ranks, beyond rounding.
        return run_ranks(1 if case.codec == DENSE else RANKS, rank, _SECONDS)[0]
