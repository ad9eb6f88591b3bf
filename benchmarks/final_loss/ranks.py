"""The per-rank side of ``benchmarks.final_loss``: an ordinary DDP training loop."""

import gc
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.final_loss.job import Job, Result, Run
from benchmarks.final_loss.stored import StoredRuns
from benchmarks.final_loss.tasks import CODECS, TASKS
from benchmarks.groups import gloo_nodes
from hpc_fl.bench.processes import worker
from hpc_fl.comm.transport import Transport
from hpc_fl.ddp import CompressionState, compress


def train_each(runs: Sequence[Mapping[str, Any]], folder: str = "") -> list[Result]:
    """Carry out each run, given as the fields of a :class:`Run`, in a worker. Every rank must call this.

    With a results ``folder``, each run is stored as soon as it ends.
    """
    results = []
    with worker(threads=1) as (transport, _), gloo_nodes(transport, runs[0].get("nodes", 1)):
        gc.freeze()  # Each run starts with a collection, which would otherwise scan all imported modules.
        for run in (Run(**fields) for fields in runs):
            results.append(_train(run, transport))
            if folder and transport.rank == 0:
                StoredRuns(folder, transport.size).put(run, results[-1])
    return results


def _train(run: Run, transport: Transport) -> Result:
    gc.collect()  # Hooks tie the previous run's model and optimiser into cycles.
    torch.manual_seed(run.seed)
    job = TASKS[run.task].job(run, transport.rank, transport.size)
    model = DistributedDataParallel(job.model, gradient_as_bucket_view=True)
    state = None
    if run.codec:
        state = compress(model, CODECS[run.codec], levels=run.levels)
    elif run.saving:
        state = compress(model, optimizer=list(job.optimizers), ratio=1 / run.saving, levels=run.levels)
    return train_job(job, model, state, transport)


def train_job(job: Job, model: nn.Module, state: CompressionState | None, transport: Transport) -> Result:
    """Train the job through ``model``, evaluate it, and close ``state``. Every rank must call this."""
    for steps_done, batch in enumerate(job.batches):
        model.zero_grad()
        model(*batch).backward()
        job.step(steps_done)

    totals = np.zeros(4)  # the sum of the losses, the samples, the bytes sent and the dense bytes
    with torch.no_grad():
        for batch in job.held_out[transport.rank :: transport.size]:
            totals[:2] += len(batch[0]) * np.array([float(job.model(*batch)), 1.0])
    if state is not None:
        totals[2:] = state.bytes_sent, state.dense_bytes
        state.close()
    transport.allreduce(totals)
    loss_sum, samples, bytes_sent, dense_bytes = totals
    return Result(float(loss_sum / samples), int(bytes_sent), int(dense_bytes))
