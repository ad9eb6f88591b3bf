"""The setting of ``configs/papers/fedavg_mnist.yaml``, and the run of a job, which every framework uses."""

import json
import sys
import time
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.simulators import jobs
from hpc_fl.data import mnist
from hpc_fl.models import mlp
from hpc_fl.training.cohort import RandomCohort

PARTIES = 100
COHORT = 10
BATCH = 10
RATE = 0.1
HIDDEN: Final = 200, 200
MNIST: Final = jobs.Job((1, 28, 28), PARTIES, 600, 0.0, COHORT, BATCH, rounds=20, rate=RATE)
_WARMUP: Final = 3


def make_model() -> nn.Module:
    """Return the paper's 2NN."""
    return mlp((1, 28, 28), 10, hidden=HIDDEN)


@cache
def samples(data: str, party: int | None) -> tuple[Tensor, ...]:
    """Return the images and labels of a party, or with None the test set."""
    dataset = mnist(data, verify=False)
    source, first, step = (dataset.test, 0, 1) if party is None else (dataset.train, party, PARTIES)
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
    hits = sum(int((model(images).argmax(1) == labels).sum()) for images, labels in batches)
    return torch.tensor(hits / len(y))


@dataclass
class Run:
    """The arguments of a run, and the moments at which each round's training and evaluation ended.

    Attributes:
        data: The folder of MNIST.
        rounds: The number of rounds, including the warm-up.
        folder: The folder of the results.
        name: "mnist", which alone is evaluated, or one of the standard jobs.
        weights: The key of ``Job.pfl_weights`` by which pfl schedules, if any.
    """

    data: str = ""
    rounds: int = MNIST.rounds
    folder: Path = Path()
    name: str = "mnist"
    weights: str = ""
    _moments: list[float] = field(default_factory=list)
    _samples: list[int] = field(default_factory=list)
    _accuracy: float = 0.0

    @classmethod
    def from_arguments(cls) -> list[Self]:
        """Read the runs from the command line, and seed torch."""
        torch.manual_seed(0)
        runs = enumerate(json.loads(sys.argv[1]))
        return [cls(**arguments, folder=Path(sys.argv[2], str(index))) for index, arguments in runs]

    @property
    def is_mnist(self) -> bool:
        return self.name == "mnist"

    @property
    def job(self) -> jobs.Job:
        return MNIST if self.is_mnist else jobs.JOBS[self.name]

    def model(self) -> nn.Module:
        """Return a new model."""
        return make_model() if self.is_mnist else jobs.model(self.name)

    def party(self, party: int) -> tuple[Tensor, ...]:
        """Return a party's inputs and labels."""
        if self.is_mnist:
            return shuffled(self.data, party)
        first = self.job.sizes[:party].sum()
        count = self.job.sizes[party]
        return tuple(torch.from_numpy(array[first : first + count]) for array in jobs.arrays(self.name))

    def cohorts(self) -> list[tuple[int, ...]]:
        """Return the parties that hpc_fl draws in each round, which the other frameworks train too."""
        return list(map(RandomCohort(self.job.parties, self.job.cohort, seed=0), range(self.rounds)))

    def trained(self) -> None:
        """Note that a round's global model is ready."""
        self._moments.append(time.perf_counter())
        self._samples.append(jobs.SleepingLinear.samples)

    def evaluated(self, accuracy: float) -> None:
        """Note that a round's global model has been evaluated."""
        self._moments.append(time.perf_counter())
        self._accuracy = accuracy

    def save(self, rank: int = 0) -> None:
        """Write this rank's results."""
        self.folder.mkdir(exist_ok=True)
        (self.folder / f"rank{rank:06}.json").write_text(json.dumps(self._results()))

    def _results(self) -> dict[str, Any]:
        if not self.is_mnist:  # Rounds differ in their work, so take the mean. The first is the warm-up.
            return {"training": np.diff(self._moments).mean(), "samples": np.diff(self._samples).tolist()}
        # The moments alternate between the end of a round's training and the end of its evaluation.
        trained, evaluated = np.reshape(self._moments, (-1, 2))[_WARMUP:].T
        times = {"training": np.median(trained[1:] - evaluated[:-1]), "round": np.median(np.diff(evaluated))}
        return {**times, "accuracy": 100 * self._accuracy}
