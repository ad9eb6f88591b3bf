"""The tasks of ``benchmarks.compression``, and one run of a task, whose ranks are threads."""

import logging
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from torch import nn

from benchmarks.compression import pretrained, small
from benchmarks.gossip.defaults import pooled_fashion
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.data import Dataset, from_arrays, text
from hpc_fl.engine.advice.notices import accuracy_warnings
from hpc_fl.engine.assemble.exchanges import exchange
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.plan.algorithm import plan_algorithm
from hpc_fl.engine.plan.components import make_components
from hpc_fl.engine.session import Result, train
from hpc_fl.models import mlp
from hpc_fl.strategies.delay import TRAIN

RANKS: Final = 4
DENSE: Final = "identity"
CODECS: Final[Mapping[str, Any]] = {
    "onebit": "onebit",
    "unrotated": {"name": "onebit", "block": 64},
    "topk": "topk",
    "qtopk": "qtopk",
    "fourbit": "fourbit",
    "bf16": "bf16",
}
"""The coarse codecs, and the finer ones that the manual recommends where those lose."""
QUIET: Final[Mapping[str, Any]] = {
    "checkpoint": {"every": None},
    "comm": {"threads": 1},
    "telemetry": {"progress": False, "report": False, "tensorboard": False},
}
"""The settings of a run on one thread that prints nothing but warnings."""
TIME_LIMIT: Final = 3600.0
"""The seconds after which a run counts as hung."""
_FEATURES: Final = 256
_OUTPUTS: Final = 16
"""The regression's weights fill a chunk of ``qtopk``, of which a shorter one sends a larger share."""
_SKEWED: Final = {"partition": {"name": "dirichlet", "alpha": 0.3, "min_samples": 8}}
_SHUFFLED: Final = {"partition": "shuffle"}
_SUMMED_MOMENTUM: Final = ("fedavgm", "diloco")
"""The strategies whose momentum multiplies a steady update by about ten, so that Adam needs a lower rate."""


@cache
def _regression(_: Path) -> Dataset:
    """Return a linear regression whose features have spreads from 1/30 to 1, and matter equally."""
    rng = np.random.default_rng(0)
    spreads = rng.permutation(np.logspace(-1.5, 0, _FEATURES))
    x = rng.normal(size=(18_000, _FEATURES))
    weights = rng.normal(size=(_FEATURES, _OUTPUTS))
    y = x @ weights / np.sqrt(_FEATURES) + 0.1 * rng.normal(size=(len(x), _OUTPUTS))
    x = (x * spreads).astype(np.float32)
    y = y.astype(np.float32)
    return from_arrays("unequal scales", x[:16_000], y[:16_000], x[16_000:], y[16_000:])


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
        batch_size: The samples of each local step.
        by_accuracy: Whether the task is judged by its accuracy in per cent, and not by its loss.
        steps: The local steps of a round.
        is_pretrained: Whether the model is a large one, which is only fine-tuned briefly.
        optimizer_groups: The options of the parameters that differ from the others, by name.
    """

    data: Callable[[Path], Dataset]
    model: Callable[[], nn.Module] | None
    settings: Mapping[str, Any]
    rates: Mapping[str, float]
    batch_size: int = 32
    by_accuracy: bool = False
    steps: int = 5
    is_pretrained: bool = False
    optimizer_groups: Mapping[str, Any] = field(default_factory=dict)


TASKS: Final[Mapping[str, Task]] = {
    "fashion": Task(
        pooled_fashion,
        partial(mlp, (1, 14, 14), 10, hidden=(48,)),
        _SKEWED,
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
        _regression,
        partial(nn.Linear, _FEATURES, _OUTPUTS, bias=False),
        _SHUFFLED,
        {"SGD": 0.1 * _OUTPUTS, "Adam": 0.01},  # The loss is a mean over the outputs.
    ),
    "factors": Task(small.ratings, small.Factors, _SHUFFLED, {"Adam": 0.05}, steps=10),
    "pooled": Task(small.padded_sentences, small.BagOfWords, _SHUFFLED, {"Adam": 0.02}, by_accuracy=True),
    "physical": Task(
        small.measurements,
        small.CorrectedLaw,
        _SHUFFLED,
        {"Adam": 0.005},
        optimizer_groups={"k": {"lr": 1e-5}},
    ),
    "siren": Task(small.waves, small.Siren, _SHUFFLED, {"Adam": 5e-4}),
    "surrogate": Task(small.smooth_function, small.surrogate, _SHUFFLED, {"Adam": 0.005}, steps=10),
    "normed": Task(
        small.small_digits,
        small.normed_cnn,
        {"partition": {"name": "dirichlet", "alpha": 0.5}},
        {"SGD": 0.2},
        by_accuracy=True,
    ),
    "adapters": Task(small.shifted_layer, small.Adapters, _SHUFFLED, {"Adam": 0.002}),
    "raw": Task(
        small.raw_columns, partial(nn.Linear, 64, 8), _SHUFFLED, {"Adam": 0.01}, by_accuracy=True, steps=10
    ),
    "separable": Task(
        small.separable_classes,
        partial(mlp, (30,), 5, hidden=(64,)),
        _SHUFFLED,
        {"Adam": 0.01},
        by_accuracy=True,
    ),
    "table": Task(
        small.unscaled_table,
        partial(mlp, (30,), 2, hidden=(64,)),
        _SHUFFLED,
        {"Adam": 0.001},
        by_accuracy=True,
        steps=10,
    ),
    "resnet": Task(
        pretrained.full_size_fashion,
        pretrained.ResNet18,
        _SKEWED,
        {"SGD": 0.05},
        batch_size=32,
        by_accuracy=True,
        steps=3,
        is_pretrained=True,
    ),
    "minilm": Task(
        pretrained.docstrings,
        pretrained.MiniLM,
        _SKEWED,
        {"Adam": 3e-4},
        batch_size=16,
        by_accuracy=True,
        steps=3,
        is_pretrained=True,
    ),
}


class _Watcher(Callback):
    """A callback that asks for each party's update, only for the side effect of asking.

    That rules out step-ahead error feedback, in which parties start ahead of the global model.
    """

    def on_trained(self, *_: Any, **__: Any) -> None:
        """Do nothing."""


class Case(NamedTuple):
    """One kind of run, with a party on each rank.

    Attributes:
        nodes: With several, the run compresses in two levels.
        steps: The local steps of a round, or None for those of the task.
        is_watched: Whether the run has a :class:`_Watcher`, which rules out step-ahead error feedback.
    """

    task: str
    rounds: int
    strategy: str
    optimizer: str
    codec: str
    ranks: int = RANKS
    nodes: int = 1
    steps: int | None = None
    is_watched: bool = False

    def config(self, seed: int) -> Config:
        """Return the configuration of a silent run that is evaluated once, or raise ConfigError."""
        task = TASKS[self.task]
        lr_divisor = 10 if self.optimizer == "Adam" and self.strategy in _SUMMED_MOMENTUM else 1
        optimizer = {"name": self.optimizer, "lr": task.rates[self.optimizer] / lr_divisor}
        if task.is_pretrained:
            optimizer |= {"fused": True}  # Unfused Adam takes half of a step's time.
        training = {"batch_size": task.batch_size, "executor": "loop"}
        if self.strategy != "fedsgd":
            training["steps"] = self.steps or task.steps
            training |= {"optimizer": optimizer, "optimizer_groups": task.optimizer_groups}

        levels = 1 if self.codec == DENSE else min(self.nodes, 2)
        settings = {
            "seed": seed,
            "parties": self.ranks,
            "rounds": self.rounds,
            "strategy": self.strategy,
            "training": training,
            "exchange": {"codec": CODECS.get(self.codec, DENSE), "levels": levels},
            "evaluate": {"every": self.rounds, "parties": False},
        }
        return make_config({**settings, **QUIET, **task.settings})

    def warns(self) -> bool:
        """Return whether such a run warns at its start that compression may cost accuracy."""
        config = self.config(0)
        hook = "on_trained" if self.is_watched else None
        algorithm = plan_algorithm(config, make_components(config), self.ranks, watching_hook=lambda: hook)
        return any(accuracy_warnings(config, algorithm))


class Run(NamedTuple):
    """The end of one run.

    Attributes:
        score: The accuracy in per cent, or the loss if the task is judged by that.
        loss: The test loss.
        noise: The share by which 1-bit's noise moved the final loss, if the run measured that.
        warns: Whether a warning recommended 4 bits.
        warns_of_noise: Whether such a warning was about the measured noise.
    """

    score: float
    loss: float
    noise: float | None = None
    warns: bool = False
    warns_of_noise: bool = False


@contextmanager
def logged(name: str) -> Iterator[list[logging.LogRecord]]:
    """Collect the records of the logger ``name`` and of its children."""
    handler = BufferingHandler(capacity=sys.maxsize)
    logging.getLogger(name).addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logging.getLogger(name).removeHandler(handler)


def train_case(case: Case, seed: int, fashion: Path) -> Run:
    """Train a case through :func:`hpc_fl.train`."""
    task = TASKS[case.task]
    config = case.config(seed)
    dataset = task.data(fashion)
    with tempfile.TemporaryDirectory() as folder, logged("hpc_fl") as records:
        run_dir = Path(folder, "run")

        def rank(transport: Transport) -> Result:
            callbacks = [_Watcher()] if case.is_watched else []
            return train(
                config,
                model=task.model,
                dataset=dataset,
                run_dir=run_dir,
                transport=transport,
                callbacks=callbacks,
            )

        # The dense result does not depend on the ranks, beyond rounding.
        ranks = 1 if case.codec == DENSE else case.ranks
        hosts = [number * case.nodes // ranks for number in range(ranks)]  # each rank's simulated node
        result = run_ranks(ranks, rank, TIME_LIMIT, hosts=hosts)[0]
        last_round = read_jsonl(run_dir / "metrics.jsonl")[-1]

    messages = [record.getMessage() for record in records]
    warnings = [message for message in messages if TRAIN.four_bits in message]
    return Run(
        score=100 * (result.accuracy or 0.0) if task.by_accuracy else result.loss,
        loss=result.loss,
        noise=last_round.get("codec_noise"),
        warns=bool(warnings),
        warns_of_noise=any("noise" in message for message in warnings),
    )


def final_score(case: Case, seed: int, fashion: Path) -> float:
    """Train a case, and return the final accuracy in per cent or the final loss."""
    return train_case(case, seed, fashion).score


def score_and_alarm(case: Case, seed: int, fashion: Path) -> tuple[float, bool]:
    """Return :func:`final_score`, and whether the oscillation guard has acted."""
    with logged(exchange.__name__) as alarms:
        return final_score(case, seed, fashion), bool(alarms)
