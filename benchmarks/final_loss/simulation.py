"""Data-parallel training of one model by many simulated ranks, whose reductions run on threads."""

from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from benchmarks.final_loss.job import Result, Run
from benchmarks.final_loss.tasks import CODECS, TASKS
from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.optimizers.method import Method

SECONDS_PER_RUN: Final = 1800
Mean: TypeAlias = Callable[[Tensor], object]
"""Overwrites a rank's flat gradient with the mean of all ranks'."""


def simulate_compression(run: Run, ranks: int) -> Result:
    """Train with the run's codec, the one that ``ddp.compress`` selects for its saving, or exact means.

    The method must be one that does not correct the optimiser's steps.
    """
    job = TASKS[run.task].job(run, 0, ranks)
    if run.codec:
        codec = CODECS[run.codec]
    elif run.saving:
        codec = Method.within(1 / run.saving).for_optimizer(job.optimizers).codec
    else:
        return Result(simulate(run, ranks, None), 0, 0)

    ledgers = [Ledger() for _ in range(ranks)]
    loss = simulate(
        run, ranks, lambda transport: reduction(transport, codec, ledger=ledgers[transport.rank]).allreduce
    )
    model_bytes = sum(param.nbytes for param in job.model.parameters())
    # The ranks of a ring allreduce together send the buffer 2 (ranks - 1) times.
    return Result(loss, sum(ledger.total for ledger in ledgers), 2 * (ranks - 1) * model_bytes * run.steps)


def simulate(run: Run, ranks: int, open_mean: Callable[[Transport], Mean] | None) -> float:
    """Return the held-out loss after a run. Each rank calls ``open_mean`` once, and None averages exactly."""
    # Each rank's job supplies its batches, but only rank 0's model is trained.
    jobs = []
    for rank in range(ranks):
        torch.manual_seed(run.seed)
        jobs.append(TASKS[run.task].job(run, rank, ranks))
    job = jobs[0]
    batches = zip(*(rank_job.batches for rank_job in jobs), strict=True)

    # Each rank has a row of gradients. The optimiser reads rank 0's.
    parameters = list(job.model.parameters())
    gradients = torch.empty(ranks, sum(param.numel() for param in parameters))
    sizes = [*map(torch.numel, parameters)]
    for param, part in zip(parameters, torch.split(gradients[0], sizes), strict=True):
        param.grad = part.view_as(param)

    def train(transport: Transport) -> None:
        """Rank 0 does the computing of all ranks, and the others only take part in the reduction."""
        torch.set_num_threads(1)
        # The barriers keep the reduction apart from rank 0's writing and reading of the gradients.
        mean = open_mean(transport) if open_mean else lambda gradient: gradient.copy_(gradients.mean(0))
        for steps_done in range(run.steps):
            if transport.rank == 0:
                gradients.copy_(_gradients_of(job.model, next(batches)))
            transport.barrier()
            mean(gradients[transport.rank])
            transport.barrier()
            if transport.rank == 0:
                job.step(steps_done)

    # The node of each thread. An exact mean needs no reduction, and so only one thread.
    hosts = [rank * run.nodes // ranks for rank in range(ranks if open_mean else 1)]
    run_ranks(len(hosts), train, SECONDS_PER_RUN, hosts=hosts)
    with torch.no_grad():
        total = sum(len(batch[0]) * float(job.model(*batch)) for batch in job.held_out)
    return total / sum(len(batch[0]) for batch in job.held_out)


def _gradients_of(model: nn.Module, batches: Sequence[Sequence[Tensor]]) -> Tensor:
    """Return the flat gradient of each rank's batch, as (ranks, n)."""
    # Each rank gets its own view (ranks, *shape) of a parameter, so autograd keeps their gradients apart.
    copies = {
        name: param.detach().expand(len(batches), *param.shape).requires_grad_()
        for name, param in model.named_parameters()
    }
    stacked = tuple(torch.stack(column) for column in zip(*batches, strict=True))
    losses = vmap(lambda weights, batch: functional_call(model, weights, batch))(copies, stacked)
    return torch.cat([grad.flatten(1) for grad in torch.autograd.grad(losses.sum(), [*copies.values()])], 1)
