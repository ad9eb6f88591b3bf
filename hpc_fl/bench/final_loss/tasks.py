"""The models, data and hyperparameters of ``hpc-fl bench final_loss``."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from hpc_fl.bench.time_to_loss import protocol
from hpc_fl.bench.time_to_loss.workloads import CrossEntropy, FineTuning, FromScratch, Workload, cosine
from hpc_fl.compression import Codec, OneBit, TopK
from hpc_fl.data import digits
from hpc_fl.models.cnn import cnn

CODECS: Final[Mapping[str, Codec]] = {"onebit": OneBit(), "topk": TopK(ratio=0.01)}


@dataclass(frozen=True)
class Run:
    """One training run.

    Attributes:
        task: A key of :data:`TASKS`.
        sources: The paths that the task's ``locate`` has returned.
        steps: The number of steps.
        lr_factor: Multiplies the task's learning rate.
        seed: The seed of the weights and the batches.
        saving: The factor by which compression shrinks the bytes, or None for plain DDP.
        codec: A key of :data:`CODECS`, which replaces the method of ``saving``.
        nodes: The number of nodes that the ranks play.
        levels: The argument of ``ddp.compress``.
    """

    task: str
    sources: Sequence[str]
    steps: int
    lr_factor: float
    seed: int
    saving: int | None
    codec: str = ""
    nodes: int = 1
    levels: int | None = None


class Job(NamedTuple):
    """One rank's part of a run. The model maps a batch to its mean loss."""

    model: nn.Module
    optimizer: Optimizer
    schedule: Callable[[int], float]
    batches: Iterable[Sequence[Tensor]]
    held_out: Sequence[Sequence[Tensor]]
    max_norm: float | None = None


def _cnn(run: Run, rank: int, ranks: int) -> Job:
    data = digits()
    (x, y), held_out = (
        [torch.from_numpy(one) for one in split.rows(np.arange(first, len(split), stride))]
        for split, first, stride in ((data.train, rank, ranks), (data.test, 0, 1))
    )
    model = CrossEntropy(cnn(tuple(x.shape[1:]), 10))
    rows = torch.from_numpy(np.random.default_rng((run.seed, rank)).integers(len(x), size=(run.steps, 16)))
    optimizer = SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)
    schedule = partial(cosine, steps=run.steps)
    return Job(model, optimizer, schedule, ((x[one], y[one]) for one in rows), [held_out])


class Task(NamedTuple):
    """A task's size, and its functions that check the inputs in the main process and build a rank's job."""

    ranks: int
    steps: int
    locate: Callable[[Mapping[str, str]], list[str]]
    build: Callable[[Run, int, int], Job]
    has_targets: bool = True


def _task_of(kind: type[Workload], ranks: int, sizes: protocol.Task, lr: float) -> Task:
    """Return the task that trains a workload of ``bench time_to_loss`` at a fixed learning rate."""

    def build(run: Run, rank: int, size: int) -> Job:
        workload = kind(replace(sizes, steps=run.steps, patience=1), run.sources)
        batches, held_out = workload.batches(rank, size, run.seed, run.steps), workload.evaluation("held_out")
        return Job(*workload.build(run.seed, lr), workload.schedule, batches, held_out, workload.max_norm)

    return Task(ranks, sizes.steps, partial(kind.locate, replace(sizes, steps=1)), build)


TASKS: Final = {
    "decoder": _task_of(FromScratch, 4, replace(FromScratch.default, tuning=0), lr=2e-3),
    "minilm": _task_of(FineTuning, protocol.RANKS, FineTuning.default, lr=1e-4),
    "cnn": Task(4, 200, lambda _: [], _cnn, has_targets=False),
}
