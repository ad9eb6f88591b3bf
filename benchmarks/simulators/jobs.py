"""The field's standard jobs, on random data.

``emnist`` and ``lstm`` have the layers, cohorts and batches of Reddi et al.: Adaptive Federated Optimization,
2021, with smaller parties. ``cifar`` has those of pfl-research's benchmark. The steps of ``device`` and
``scaling`` are sleeps, as if a GPU worked, so that many ranks can share a few cores.
"""

import time
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, ClassVar, Final

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.data import Dataset, from_arrays
from hpc_fl.data.source import Array, Int64Array

SLEEP: Final = 0.01
"""The seconds that a step of :class:`SleepingLinear` sleeps."""
_CLASSES = 10
_TEST_SAMPLES = 64


@dataclass(frozen=True)
class Job:
    """FedAvg with one epoch of SGD a round.

    Attributes:
        shape: The shape of a sample.
        parties: The number of parties.
        mean: The mean of the parties' log-normal sizes.
        sigma: The standard deviation of the sizes' logarithms.
        cohort: The parties of a round.
        batch: The samples of a step.
        rounds: The default number of rounds.
        rate: The local learning rate.
        sleeps: Whether the steps are sleeps.
    """

    shape: tuple[int, ...]
    parties: int
    mean: int
    sigma: float
    cohort: int
    batch: int
    rounds: int
    rate: float = 0.01
    sleeps: bool = False

    @cached_property
    def sizes(self) -> Int64Array:
        """Each party's number of samples."""
        mu = np.log(self.mean) - self.sigma**2 / 2  # A log-normal's mean is exp(mu + sigma^2 / 2).
        drawn = np.random.default_rng(0).lognormal(mu, self.sigma, self.parties)
        return np.asarray(np.maximum(2, drawn.round()), np.int64)

    def pfl_weights(self) -> dict[str, Int64Array]:
        """Return estimates of each party's cost for pfl's scheduler. Equal parties need only one."""
        sizes = self.sizes
        # Adding the median stands for a party's fixed cost.
        others = {"steps": -(-sizes // self.batch), "samples + median": sizes + int(np.median(sizes))}
        return {"samples": sizes} | (others if self.sigma else {})


JOBS: Final = {
    "emnist": Job((1, 28, 28), parties=1000, mean=40, sigma=0.4, cohort=10, batch=20, rounds=10),
    "lstm": Job((80, 8), parties=715, mean=10, sigma=0.8, cohort=10, batch=4, rounds=8),
    "cifar": Job((3, 32, 32), parties=1000, mean=50, sigma=0.0, cohort=50, batch=10, rounds=4),
    "device": Job((8,), parties=3400, mean=200, sigma=0.4, cohort=32, batch=20, rounds=12, sleeps=True),
    "scaling": Job((8,), parties=3400, mean=200, sigma=0.4, cohort=64, batch=20, rounds=5, sleeps=True),
}


class SleepingLinear(nn.Linear):
    """A linear layer that sleeps in each training step, and counts this process's training samples."""

    samples: ClassVar[int] = 0

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            SleepingLinear.samples += len(x)
            time.sleep(SLEEP)
        return super().forward(x)


class _Lstm(nn.Module):
    def __init__(self, features: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(features, hidden_size=256, num_layers=2, batch_first=True)
        self.head = nn.Linear(256, _CLASSES)

    def forward(self, x: Tensor) -> Any:
        return self.head(self.lstm(x)[0][:, -1])  # Classify the output at the last time step.


class _ChannelsLast(nn.Module):
    """Stores images pixel by pixel, as hpc_fl's ``FastCnn`` does."""

    def forward(self, images: Tensor) -> Tensor:
        return images.movedim(1, 3).clone(memory_format=torch.contiguous_format).movedim(3, 1)


def model(name: str) -> nn.Module:
    """Return a job's model in plain PyTorch, which every framework trains."""
    shape = JOBS[name].shape
    if JOBS[name].sleeps:
        return SleepingLinear(shape[0], _CLASSES)
    if name == "lstm":
        return _Lstm(shape[1])
    # Two 3x3 convolutions take 4 pixels off a side, and the pooling halves the rest.
    pooled = 64 * (shape[1] // 2 - 2) ** 2
    return nn.Sequential(
        _ChannelsLast(), nn.Conv2d(shape[0], 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.MaxPool2d(2),
        nn.ReLU(), nn.Flatten(), nn.Dropout(0.25), nn.Linear(pooled, 128), nn.ReLU(),
        nn.Dropout(0.5), nn.Linear(128, _CLASSES),
    )  # fmt: skip


@lru_cache(1)
def arrays(name: str) -> tuple[Array, Array]:
    """Return a job's inputs and labels, ordered by party."""
    rng = np.random.default_rng(1)
    count = int(JOBS[name].sizes.sum())
    return rng.random((count, *JOBS[name].shape), np.float32), rng.integers(_CLASSES, size=count)


def dataset(name: str) -> Dataset:
    """Return a job's data for hpc_fl."""
    x, y = arrays(name)
    job = JOBS[name]
    owners = np.repeat(np.arange(job.parties), job.sizes)
    return from_arrays(name, x, y, x[:_TEST_SAMPLES], y[:_TEST_SAMPLES], groups=owners)


def settings(name: str, rounds: int) -> dict[str, Any]:
    """Return a job's configuration for hpc_fl, which evaluates only after the last round."""
    job = JOBS[name]
    executor = "loop" if job.sleeps else "auto"  # vmap would sleep only once for a group of parties.
    return {
        "parties": job.parties,
        "rounds": rounds,
        "data": {"name": f"{__name__}:dataset", "args": {"name": name}},
        "model": {"name": f"{__name__}:model", "args": {"name": name}},
        "device": "cpu",
        "partition": "natural",
        "cohort": {"name": "uniform", "size": job.cohort},
        "training": {
            "epochs": 1,
            "batch_size": job.batch,
            "optimizer": {"lr": job.rate},
            "executor": executor,
        },
        "evaluate": {"every": rounds, "parties": False},
        "telemetry": {"progress": False, "report": False},
    }
