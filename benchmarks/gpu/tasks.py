"""The simulations' models and data. The data are random, with the shapes and sizes of the published jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from benchmarks.gpu import device
from hpc_fl.training.cohort import RandomCohort


def _cnn(channels: int, pooled: int, classes: int) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(channels, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2),
        nn.Dropout(0.25), nn.Flatten(), nn.Linear(pooled, 128), nn.ReLU(),
        nn.Dropout(0.5), nn.Linear(128, classes),
    )  # fmt: skip


def _resnet(norm_layer: Callable[[int], nn.Module]) -> Any:
    return import_module("torchvision").models.resnet18(num_classes=100, norm_layer=norm_layer)


class _Lstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(80, 8)
        self.lstm = nn.LSTM(8, 256, num_layers=2, batch_first=True)
        self.head = nn.Linear(256, 80)

    def forward(self, tokens: Tensor) -> Any:
        return self.head(self.lstm(self.embed(tokens))[0][:, -1])


class _Bert(nn.Module):
    """A classifier of MiniLM-L6's shape."""

    def __init__(self) -> None:
        super().__init__()
        transformers = import_module("transformers")
        config = transformers.BertConfig(
            hidden_size=384, num_hidden_layers=6, num_attention_heads=12, intermediate_size=1536, num_labels=4
        )
        self.bert = transformers.BertForSequenceClassification(config)

    def forward(self, tokens: Tensor) -> Any:
        return self.bert(input_ids=tokens).logits


class Task(NamedTuple):
    """A simulation, in which each party of a cohort trains for one epoch.

    Attributes:
        make_model: Returns a new model.
        shape: The shape of a sample.
        classes: The number of classes.
        parties: The number of parties.
        samples: The mean number of a party's samples.
        cohort: The parties of a round.
        batch: The samples of a step.
        lr: The learning rate.
        spread: The standard deviation of the logarithm of a party's number of samples.
        tokens: The size of the vocabulary, or 0 for images.
        settings: The task's differences from FedAvg with SGD. Only ``train`` runs such a task.
    """

    make_model: Callable[[], nn.Module]
    shape: tuple[int, ...]
    classes: int
    parties: int
    samples: int
    cohort: int
    batch: int
    lr: float
    spread: float = 0
    tokens: int = 0
    settings: tuple[str, ...] = ()


_IMAGE: Final = (3, 32, 32)
_CIFAR_CNN: Final = partial(_cnn, 3, 12544, 10)
_UNTUNED: Final = (
    "training.steps=8",  # This is one epoch. A schedule by steps needs their number.
    "training.optimizer.name=AdamW",
    "training.optimizer.lr=0.001",  # A new name drops the options of the optimiser.
    "training.schedule.name=warmup_cosine",
    "training.schedule.per=step",
    "training.schedule.warmup=4",
    "training.clip_norm=1",
    "training.autocast=bfloat16",
)
# fmt: off
TASKS: Final[Mapping[str, Task]] = {
    "cifar": Task(_CIFAR_CNN, _IMAGE, 10, parties=1000, samples=50, cohort=50, batch=10, lr=0.1),
    "femnist": Task(
        partial(_cnn, 1, 9216, 62), (1, 28, 28), 62,
        parties=500, samples=190, cohort=50, batch=20, lr=0.1, spread=0.4,
    ),
    "resnet": Task(
        partial(_resnet, partial(nn.GroupNorm, 2)), _IMAGE, 100,
        parties=500, samples=100, cohort=10, batch=20, lr=0.01,
    ),
    "lstm": Task(_Lstm, (80,), 80, parties=715, samples=40, cohort=10, batch=4, lr=1, spread=0.8, tokens=80),
    "bert": Task(_Bert, (64,), 4, parties=100, samples=80, cohort=10, batch=16, lr=0.01, tokens=30000),
    "untuned": Task(
        partial(_resnet, nn.BatchNorm2d), _IMAGE, 100,
        parties=100, samples=128, cohort=10, batch=16, lr=0.001, settings=_UNTUNED,
    ),
    "gossip": Task(
        _CIFAR_CNN, _IMAGE, 10,
        parties=16, samples=200, cohort=16, batch=10, lr=0.01, settings=("exchange.topology=ring",),
    ),
}
# fmt: on


class Data(NamedTuple):
    """A task with its samples on the host, ordered by party, and each party's number of samples."""

    task: Task
    x: Tensor
    y: Tensor
    sizes: NDArray[np.int64]

    def rows(self, party: int) -> range:
        """Return the rows of a party's samples."""
        first = int(self.sizes[:party].sum())
        return range(first, first + int(self.sizes[party]))

    def cohorts(self, seed: int, rounds: int) -> list[tuple[int, ...]]:
        """Return the parties that ``train`` draws in each round, which the baselines train too."""
        return list(map(RandomCohort(self.task.parties, self.task.cohort, seed=seed), range(rounds)))


@lru_cache(1)
def load(name: str, tiny: bool) -> Data:
    """Draw a task's samples."""
    task = TASKS[name]
    if tiny:
        task = task._replace(parties=4, samples=4, batch=2, cohort=4 if task.cohort == task.parties else 2)
    # A log-normal distribution has the mean exp(mu + sigma^2 / 2).
    mu = np.log(task.samples) - task.spread**2 / 2
    sizes = np.random.default_rng(0).lognormal(mu, task.spread, task.parties).round().clip(min=2)
    count = int(sizes.sum())

    generator = torch.Generator(device.NAME).manual_seed(0)
    if task.tokens:
        x = torch.randint(task.tokens, (count, *task.shape), generator=generator, device=device.NAME)
    else:
        x = torch.randn((count, *task.shape), generator=generator, device=device.NAME)
    y = torch.randint(task.classes, (count,), generator=generator, device=device.NAME)
    y[0] = task.classes - 1  # ``train`` takes the number of classes from the labels.
    return Data(task, x.cpu(), y.cpu(), sizes.astype(np.int64))
