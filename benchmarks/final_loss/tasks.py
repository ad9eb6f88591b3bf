"""The tasks of ``benchmarks.final_loss``, with the learning rates that are best for plain DDP."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import torch
from torch.optim import SGD

from benchmarks.final_loss.job import Job, Run, Task
from benchmarks.final_loss.small_tasks import SMALL_TASKS
from benchmarks.final_loss.uneven_tasks import UNEVEN_TASKS
from benchmarks.time_to_loss import protocol
from benchmarks.time_to_loss.workloads import CrossEntropy, FineTuning, FromScratch, Workload, cosine
from hpc_fl.compression import QSGD, Codec, OneBit, TopK
from hpc_fl.data import digits
from hpc_fl.models.cnn import cnn

CODECS: Final[Mapping[str, Codec]] = {
    "onebit": OneBit(),
    "topk": TopK(ratio=0.01),
    "nearest": QSGD(4, rounding="nearest"),
}


def _cnn(run: Run, lr: float, rank: int, ranks: int) -> Job:
    data = digits()
    # A rank trains on every ``ranks``-th row, and has the whole test split.
    (x, y), held_out = (
        [torch.from_numpy(column) for column in split.rows(np.arange(first, len(split), stride))]
        for split, first, stride in ((data.train, rank, ranks), (data.test, 0, 1))
    )
    model = CrossEntropy(cnn(tuple(x.shape[1:]), 10))
    rows = torch.from_numpy(np.random.default_rng((run.seed, rank)).integers(len(x), size=(run.steps, 16)))
    optimizer = SGD(model.parameters(), lr, momentum=0.9, weight_decay=5e-4)
    schedule = partial(cosine, steps=run.steps)
    return Job(model, [optimizer], schedule, ((x[batch], y[batch]) for batch in rows), [held_out])


def _task_of(kind: type[Workload], ranks: int, sizes: protocol.Task, lr: float) -> Task:
    """Return the task that trains a workload of ``benchmarks.time_to_loss``."""

    def build(run: Run, peak: float, rank: int, size: int) -> Job:
        workload = kind(replace(sizes, steps=run.steps, patience=1), run.sources)
        batches = workload.batches(rank, size, run.seed, run.steps)
        held_out = workload.evaluation("held_out")
        model, optimizer = workload.build(run.seed, peak)
        return Job(model, [optimizer], workload.schedule, batches, held_out, workload.max_norm)

    return Task(
        ranks, sizes.steps, lr, partial(kind.locate, replace(sizes, steps=1)), build, runs_under_vmap=False
    )


TASKS: Final = {
    **SMALL_TASKS,
    **UNEVEN_TASKS,
    "cnn": Task(4, 200, 0.1, lambda _: [], _cnn),
    "decoder": _task_of(FromScratch, 4, replace(FromScratch.default, tuning=0), lr=3e-3),
    "minilm": _task_of(FineTuning, protocol.RANKS, FineTuning.default, lr=1.5e-4),
}
