"""Data-parallel training on many ranks that are threads of this process."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from hpc_fl.bench.final_loss import SECONDS_PER_RUN
from hpc_fl.bench.final_loss.tasks import CODECS, TASKS, Job, Run
from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport


def simulate(run: Run, ranks: int, sum_by: str) -> float:
    """Return the held-out loss after training with a "dense", or an "exact" or "bounded" top-k sum."""
    jobs = []
    for rank in range(ranks):  # Threads would share the random generator.
        torch.manual_seed(run.seed)
        jobs.append(TASKS[run.task].build(run, rank, ranks))
    run_ranks(
        ranks, lambda transport: _train(jobs[transport.rank], _mean_by(sum_by, transport)), SECONDS_PER_RUN
    )
    with torch.no_grad():
        return float(jobs[0].model(*jobs[0].held_out[0]))


def _mean_by(sum_by: str, transport: Transport) -> Callable[[Tensor], object]:
    if sum_by == "bounded":
        return reduction(transport, CODECS["topk"], scheme="bounded").allreduce
    return partial(_dense_mean, transport, {} if sum_by == "exact" else None)


def _dense_mean(transport: Transport, kept: dict[str, Tensor] | None, x: Tensor) -> None:
    """Average ``x``, or with the state ``kept`` its selection. P^2 sparse messages would take far longer."""
    if kept is not None:
        payload, new = CODECS["topk"].encode_keeping(x, kept or None, torch.empty_like(x))
        kept |= new
        CODECS["topk"].decode(payload, x)
    transport.allreduce(x.div_(transport.size))


def _train(job: Job, mean: Callable[[Tensor], object]) -> None:
    torch.set_num_threads(1)
    parameters, scheduler = list(job.model.parameters()), LambdaLR(job.optimizer, job.schedule)
    for batch in job.batches:
        flat = torch.cat([one.flatten() for one in torch.autograd.grad(job.model(*batch), parameters)])
        mean(flat)
        for parameter, part in zip(
            parameters, torch.split(flat, [one.numel() for one in parameters]), strict=True
        ):
            parameter.grad = part.view_as(parameter)
        job.optimizer.step()
        scheduler.step()
