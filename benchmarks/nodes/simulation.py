"""Training with sums of top-k selections, on many simulated ranks."""

from functools import partial

import torch
from torch import Tensor

from benchmarks.final_loss import simulation
from benchmarks.final_loss.job import Run
from benchmarks.final_loss.tasks import CODECS
from hpc_fl.collectives import reduction
from hpc_fl.comm.transport import Transport


def simulate(run: Run, ranks: int, sum_by: str) -> float:
    """Return the held-out loss after training with a "dense", or an "exact" or "bounded" top-k sum."""
    return simulation.simulate(run, ranks, None if sum_by == "dense" else partial(_mean_by, sum_by))


def _mean_by(sum_by: str, transport: Transport) -> simulation.Mean:
    if sum_by == "bounded":
        return reduction(transport, CODECS["topk"], scheme="bounded").allreduce
    return partial(_mean_of_selections, transport, {})


def _mean_of_selections(transport: Transport, kept: dict[str, Tensor], x: Tensor) -> None:
    """Replace ``x`` by the mean of all ranks' top-k selections, and update the residual in ``kept``.

    The selections are summed by a dense allreduce, because P^2 sparse messages would take far longer.
    """
    payload, new = CODECS["topk"].encode_keeping(x, kept or None, torch.empty_like(x))
    kept |= new
    CODECS["topk"].decode(payload, x)
    transport.allreduce(x.div_(transport.size))
