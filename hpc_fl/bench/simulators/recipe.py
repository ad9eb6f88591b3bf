"""The setting of ``configs/papers/fedavg_mnist.yaml``, and the clock that every framework's run uses."""

import json
import sys
import time
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, Self

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.data import mnist
from hpc_fl.models import mlp

PARTIES, COHORT, BATCH, RATE = 100, 10, 10, 0.1
HIDDEN: Final = 200, 200
_WARMUP: Final = 3


def make_model() -> nn.Module:
    """Return the paper's 2NN."""
    return mlp((1, 28, 28), 10, hidden=HIDDEN)


@cache
def samples(data: str, party: int | None) -> tuple[Tensor, ...]:
    """Return the images and labels of a party, or with None the test set."""
    both = mnist(data, verify=False)
    source, first, step = (both.test, 0, 1) if party is None else (both.train, party, PARTIES)
    return tuple(map(torch.from_numpy, source.rows(np.arange(first, len(source), step))))


def shuffled(data: str, party: int) -> tuple[Tensor, Tensor]:
    """Return a party's images and labels in a new order."""
    x, y = samples(data, party)
    order = torch.randperm(len(x))
    return x[order], y[order]


@torch.no_grad()
def correct(model: nn.Module, data: str, rank: int = 0, ranks: int = 1) -> Tensor:
    """Return one rank's term of the test accuracy."""
    x, y = samples(data, None)
    batches = [*zip(torch.split(x, 1000), torch.split(y, 1000), strict=True)][rank::ranks]
    return torch.tensor(
        sum(int((model(some).argmax(1) == labels).sum()) for some, labels in batches) / len(y)
    )


@dataclass
class Run:
    """The arguments of a run, and the moments at which each round's training and evaluation ended."""

    data: str
    rounds: int
    folder: Path
    _moments: list[float] = field(default_factory=list)
    _accuracy: float = 0.0

    @classmethod
    def from_arguments(cls) -> Self:
        """Read the command line, and seed torch."""
        torch.manual_seed(0)
        return cls(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))

    def trained(self) -> None:
        """Note that a round's global model is ready."""
        self._moments.append(time.perf_counter())

    def evaluated(self, accuracy: float) -> None:
        """Note that it has been evaluated."""
        self._moments.append(time.perf_counter())
        self._accuracy = accuracy

    def save(self) -> None:
        """Write the median times after the warm-up, and the last accuracy."""
        trained, evaluated = np.reshape(self._moments, (-1, 2))[_WARMUP:].T
        times = {"training": np.median(trained[1:] - evaluated[:-1]), "round": np.median(np.diff(evaluated))}
        (self.folder / "result.json").write_text(json.dumps({**times, "accuracy": 100 * self._accuracy}))
