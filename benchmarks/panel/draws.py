"""Training runs that are drawn from a seed: the task, the model, the strategy and the local training.

A change to this file changes what a seed means, so the last release's results must then be recorded again.
"""

from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from torch import nn

from benchmarks.gossip.defaults import pooled_fashion
from hpc_fl.data import Dataset, digits, from_arrays, text

_CHOICES: Final[Mapping[str, tuple[Any, ...]]] = {
    # Swings appear close to the lowest loss, which mainly the regressions with many local steps reach.
    "task": (*["smooth"] * 5, "linear", "linear", "digits", "fashion", "text"),
    "activation": ("Tanh", "ReLU", "SiLU"),
    "depth": (1, 2),
    "width": (48, 96),
    "strategy": ("fedavg", "fedavgm", "fedadam", "diloco"),
    "optimizer": ("SGD", "AdamW", "AdamW"),
    "rate_factor": (0.5, 1.0, 2.0, 3.0),
    "head_factor": (1, 1, 10),
    "steps": (4, 8, 16, 16, 16),
    "rounds": (36, 48, 60),
    "ranks": (2, 2, 3, 4, 8),
    "alpha": (0.3, 1.0, 100.0),
}
"""The values of each field of :class:`Draw`. A value that stands twice is twice as likely."""
_SAMPLES: Final = 4000
_TEST_SAMPLES: Final = 500
_CONTEXT: Final = 4
"""The number of characters from which the text task predicts the next one."""
_EMBEDDING: Final = 12


class Samples(NamedTuple):
    """The samples of a task.

    Attributes:
        x: The features (n, features), or the ids (n, context) of characters.
        y: The targets (n, outputs), or the classes (n,).
        lowest_loss: A loss that no model can beat: the variance of the targets' noise, or 0 if unknown.
    """

    x: NDArray[Any]
    y: NDArray[Any]
    lowest_loss: float = 0.0

    @property
    def has_classes(self) -> bool:
        """Whether the task is a classification."""
        return self.y.ndim == 1

    def dataset(self) -> Dataset:
        """Return the samples as a data set, whose first ones are held out."""
        x_test, x_train = np.split(self.x, [_TEST_SAMPLES])
        y_test, y_train = np.split(self.y, [_TEST_SAMPLES])
        return from_arrays("drawn", x_train, y_train, x_test, y_test)


def _regression(x: NDArray[Any], y: NDArray[Any], noise: float, rng: np.random.Generator) -> Samples:
    noisy_y = y + noise * rng.normal(size=y.shape)
    return Samples(x.astype(np.float32), noisy_y.astype(np.float32), lowest_loss=noise**2)


def _smooth(rng: np.random.Generator, _: Path) -> Samples:
    """Return 1 to 3 random waves over 3 to 8 features, on a slope."""
    features = rng.integers(3, 9)
    outputs = rng.integers(1, 4)
    x = rng.uniform(-1, 1, (_SAMPLES, features))
    frequencies = rng.choice([0.5, 1.0]) * rng.normal(size=(features, outputs))
    return _regression(x, np.sin(x @ frequencies) + x[:, :1], float(rng.choice([0.05, 0.1])), rng)


def _linear(rng: np.random.Generator, _: Path) -> Samples:
    """Return a linear map of 64 features, whose spreads range from 0.1 to 1."""
    x = rng.normal(size=(_SAMPLES, 64))
    weights = rng.normal(size=(64, 8)) / 8  # The targets get a variance of 1.
    spreads = rng.permutation(np.logspace(-1, 0, 64))
    return _regression(x * spreads, x @ weights, 0.2, rng)


def _some_rows(dataset: Dataset, rng: np.random.Generator) -> tuple[NDArray[Any], NDArray[Any]]:
    x, y = dataset.train.rows(rng.permutation(len(dataset.train))[:_SAMPLES])
    return np.asarray(x).reshape(len(x), -1), np.asarray(y)


def _digits(rng: np.random.Generator, _: Path) -> Samples:
    return Samples(*_some_rows(digits(), rng))


_cached_fashion: Final = cache(pooled_fashion)
_cached_text: Final = cache(text)


def _fashion(rng: np.random.Generator, folder: Path) -> Samples:
    return Samples(*_some_rows(_cached_fashion(folder), rng))


def _text(rng: np.random.Generator, _: Path) -> Samples:
    """Return windows of Python's documentation, with the character that follows each."""
    contexts, following = _some_rows(_cached_text(length=_CONTEXT), rng)
    windows = np.column_stack([contexts, following[:, -1]])
    # Renumber the characters that occur as 0, 1, 2 and so on, which keeps the embedding small.
    ids = np.unique(windows, return_inverse=True)[1].reshape(windows.shape)
    return Samples(ids[:, :-1], ids[:, -1])


_TASKS: Final[Mapping[str, Callable[[np.random.Generator, Path], Samples]]] = {
    "smooth": _smooth,
    "linear": _linear,
    "digits": _digits,
    "fashion": _fashion,
    "text": _text,
}


class Draw(NamedTuple):
    """One drawn run, with a party on each rank.

    Attributes:
        depth: The number of hidden layers. The linear task has none.
        rate_factor: The local learning rate, as a multiple of a usual one.
        head_factor: The last layer's learning rate, as a multiple of the other layers'.
        steps: The local steps of a round.
        alpha: The concentration of the Dirichlet partition of classes. A small one is skewed.
    """

    seed: int
    task: str
    activation: str
    depth: int
    width: int
    strategy: str
    optimizer: str
    rate_factor: float
    head_factor: int
    steps: int
    rounds: int
    ranks: int
    alpha: float

    @classmethod
    def of(cls, seed: int) -> Self:
        """Draw the run of a seed."""
        rng = np.random.default_rng(seed)
        return cls(seed, **{key: values[rng.integers(len(values))] for key, values in _CHOICES.items()})

    def describe(self) -> str:
        """Return the fields that matter most to compression, in one line."""
        head = f", head at {self.head_factor} times the rate" if self.head_factor != 1 else ""
        return (
            f"{self.task}, {self.strategy}, {self.optimizer} at {self.rate_factor:g} times its rate{head}, "
            f"{self.rounds} rounds of {self.steps} steps, {self.ranks} ranks"
        )

    def samples(self, fashion: Path) -> Samples:
        """Return the task's samples, given the folder of Fashion-MNIST."""
        return _TASKS[self.task](np.random.default_rng([self.seed, 1]), fashion)

    def model(self, samples: Samples) -> nn.Module:
        """Build the model, whose last layer is named ``head``."""
        model = nn.Sequential()
        features = samples.x.shape[1]
        if self.task == "text":
            model.extend([nn.Embedding(int(samples.x.max()) + 1, _EMBEDDING), nn.Flatten()])
            features = _CONTEXT * _EMBEDDING
        if self.task != "linear":
            for _ in range(self.depth):
                model.extend([nn.Linear(features, self.width), getattr(nn, self.activation)()])
                features = self.width
        outputs = int(samples.y.max()) + 1 if samples.has_classes else samples.y.shape[1]
        model.add_module("head", nn.Linear(features, outputs))
        return model

    def settings(self, samples: Samples) -> dict[str, Any]:
        """Return the keys of the configuration that the draw decides."""
        rate = self.rate_factor * self._usual_rate()
        training: dict[str, Any] = {"steps": self.steps, "executor": "loop"}
        if self.head_factor != 1:
            rate /= 3  # The usual rate then lies between the head's and the others'.
            training["optimizer_groups"] = {"head.*": {"lr": rate * self.head_factor}}
        training["optimizer"] = {"name": self.optimizer, "lr": rate}
        return {
            "seed": self.seed,
            "parties": self.ranks,
            "rounds": self.rounds,
            "strategy": self.strategy,
            "training": training,
            "partition": {"name": "dirichlet", "alpha": self.alpha} if samples.has_classes else "shuffle",
        }

    def _usual_rate(self) -> float:
        if self.optimizer == "AdamW":
            rate = 0.006
        elif self.task == "smooth":
            rate = 0.04
        else:
            rate = 0.1
        if self.strategy in ("fedavgm", "diloco"):  # Their momentum multiplies a steady update by 7 to 10.
            return rate / 4
        return rate
