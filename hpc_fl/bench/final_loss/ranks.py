"""The per-rank side of ``hpc-fl bench final_loss``: an ordinary DDP training loop."""

import gc
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

from hpc_fl.bench.collectives.cases import gloo_nodes
from hpc_fl.bench.final_loss.tasks import CODECS, TASKS, Run
from hpc_fl.bench.processes import worker
from hpc_fl.comm.transport import Transport
from hpc_fl.ddp import compress


class Result(NamedTuple):
    """A run's held-out loss, and the bytes that all ranks sent and would have sent without compression."""

    loss: float
    sent: int
    dense: int


def train_each(runs: Sequence[Mapping[str, Any]]) -> list[Result]:
    """Carry out each run, given as the fields of a :class:`Run`, in a worker. Every rank must call this."""
    with worker(threads=1) as (transport, _), gloo_nodes(transport, runs[0].get("nodes", 1)):
        return [_train(Run(**fields), transport) for fields in runs]


def _train(run: Run, transport: Transport) -> Result:
    gc.collect()  # Hooks tie the previous run's model and optimiser into cycles.
    torch.manual_seed(run.seed)
    job = TASKS[run.task].build(run, transport.rank, transport.size)
    model, optimizer = DistributedDataParallel(job.model, gradient_as_bucket_view=True), job.optimizer
    scheduler = LambdaLR(optimizer, lambda done: run.lr_factor * job.schedule(done))
    state = None
    if run.codec:
        state = compress(model, CODECS[run.codec], levels=run.levels)
    elif run.saving:
        state = compress(model, optimizer=optimizer, ratio=1 / run.saving, levels=run.levels)
    for batch in job.batches:
        optimizer.zero_grad()
        model(*batch).backward()
        if job.max_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), job.max_norm)
        optimizer.step()
        scheduler.step()
    totals = np.zeros(4)
    with torch.no_grad():
        for batch in job.held_out[transport.rank :: transport.size]:
            totals[:2] += len(batch[0]) * np.array([float(job.model(*batch)), 1.0])
    if state is not None:
        totals[2:] = state.bytes_sent, state.dense_bytes
        state.close()
    transport.allreduce(totals)
    return Result(float(totals[0] / totals[1]), int(totals[2]), int(totals[3]))
