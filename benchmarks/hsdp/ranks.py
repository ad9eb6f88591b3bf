"""The per-rank side of ``benchmarks.hsdp``: training runs, and steps whose time and bytes are measured."""

import gc
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from statistics import median
from typing import Any, Final, NamedTuple

import numpy as np
from torch import distributed
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from benchmarks.final_loss.job import Job
from benchmarks.final_loss.ranks import train_job
from benchmarks.groups import gloo_nodes
from benchmarks.hsdp.llama import Run, build
from hpc_fl.bench.collectives.wire import wire_bytes
from hpc_fl.bench.processes import worker
from hpc_fl.comm.transport import Transport

HOSTS: Final = 2
PER_HOST: Final = 2
WARMUP: Final = 1
"""Untimed steps. The first step of a compressed model does not overlap its exchange."""


class Cost(NamedTuple):
    """The cost of one step.

    Attributes:
        seconds: The median time.
        wire: The bytes of the busier host's interface, in the step in which TCP retransmitted least.
        n: The number of parameters.
    """

    seconds: float
    wire: int
    n: int


@contextmanager
def _mesh() -> Iterator[tuple[Transport, DeviceMesh]]:
    """Yield a mesh whose shards lie inside a host, since a host's ranks are consecutive."""
    with worker(threads=1) as (transport, _), gloo_nodes(transport, HOSTS):
        yield transport, init_device_mesh("cpu", (HOSTS, PER_HOST), mesh_dim_names=("replicas", "shards"))


def losses(runs: Sequence[Mapping[str, Any]]) -> list[float]:
    """Return the held-out loss of each run, given as the fields of a :class:`Run` (collective)."""
    held_out_losses = []
    with _mesh() as (transport, mesh):
        for fields in runs:
            gc.collect()  # Hooks tie the previous run's model and optimiser into cycles.
            job, state = build(Run(**fields), mesh)
            held_out_losses.append(train_job(job, job.model, state, transport).loss)
    return held_out_losses


def costs(runs: Sequence[Mapping[str, Any]]) -> list[Cost]:
    """Return the cost of a step of each run, on virtual hosts. The runs take turns (collective)."""
    with _mesh() as (transport, mesh):
        jobs, states = zip(*(build(Run(**fields), mesh) for fields in runs), strict=True)
        # Zipping the generators makes the runs take one step each in turn.
        turns = np.array(list(zip(*map(_measured_steps, jobs), strict=True)))  # (step, run, seconds or bytes)
        # Keep the slowest rank's time and the busier host's bytes.
        transport.allreduce(turns.reshape(-1), "max")
        for state in filter(None, states):
            state.close()
    return [
        Cost(
            median(steps[:, 0]), int(min(steps[:, 1])), sum(param.numel() for param in job.model.parameters())
        )
        for job, steps in zip(jobs, turns[WARMUP:].swapaxes(0, 1), strict=True)
    ]


def _measured_steps(job: Job) -> Iterator[tuple[float, int]]:
    """Take each step, and yield its seconds and the bytes that this host's interface sent."""
    for done, batch in enumerate(job.batches):
        before = wire_bytes(with_retransmissions=True)
        distributed.barrier()  # MPI's barrier would spin on the cores that slower ranks need.
        start = time.perf_counter()
        job.model.zero_grad()
        job.model(*batch).backward()
        job.step(done)
        distributed.barrier()
        yield time.perf_counter() - start, wire_bytes(with_retransmissions=True) - before
