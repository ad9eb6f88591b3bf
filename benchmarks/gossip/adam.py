"""The held-out loss of a small decoder that AdamW trains with a gossip step after every step.

The baseline is the Horovod interface's dense allreduce, at its best learning rate. Gossip takes that rate
unchanged, and is scored by the ranks' own models and by the model after ``consensus()``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from benchmarks import BenchmarkOptions
from benchmarks.time_to_loss.protocol import Task
from benchmarks.time_to_loss.workloads import CrossEntropy, FromScratch
from hpc_fl import horovod as hvd
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError
from hpc_fl.models.transformer import transformer

_SECONDS_PER_RUN: Final = 600


class SmallDecoder(FromScratch):
    """A decoder of width 32 with two blocks, which predicts a text's next character."""

    default = Task(steps=400, batch=4, tokens=32, tuning=0, held_out=640)
    lr = 0.016

    def build(self, seed: int, lr: float) -> tuple[nn.Module, Optimizer]:
        torch.manual_seed(seed)
        network = transformer((self.task.tokens,), self.symbols, width=32, depth=2, heads=2, tied=False)
        # GPT-2's initial weights are too small for this width: seeds then differ by more than the target.
        for module in network.modules():
            if isinstance(module, nn.Linear):
                module.reset_parameters()
            elif isinstance(module, nn.Embedding):
                nn.init.normal_(module.weight, std=0.1)
        return CrossEntropy(network), AdamW(network.parameters(), lr, fused=True)


class Method(NamedTuple):
    """The arguments of ``DistributedOptimizer``, and the largest mean loss relative to the baseline's."""

    arguments: Mapping[str, Any]
    target: float | None = None


BASELINE: Final = "allreduce"
METHODS: Final[Mapping[str, Method]] = {
    BASELINE: Method({"overlap": False}),
    "ring": Method({"topology": "ring"}),
    "ring, compensated": Method(
        {"topology": "ring", "compression": hvd.Compression.compensated(ratio=0.05)}, 1.02
    ),
}


def records_of(opts: BenchmarkOptions, ranks: int, steps: int) -> Iterator[list[Record]]:
    """Train each method once per seed, and yield the records of each gossip method."""
    if not (seeds := opts.numbers("seeds", 0)):
        raise ConfigError("seeds: got none, expected numbers such as 0,1,2")
    sources = SmallDecoder.locate(SmallDecoder.default, opts)
    losses = {}
    for name in track({f"adam: {name}": name for name in METHODS}):
        arguments = name, sources, steps, seeds
        losses[name] = run_worker(train_seeds, *arguments, where=ranks, timeout=_SECONDS_PER_RUN * len(seeds))
        if name != BASELINE:
            yield records(name, losses[name], losses[BASELINE], ranks)


def records(
    name: str, losses: Sequence[Sequence[float]], baseline: Sequence[Sequence[float]], ranks: int
) -> list[Record]:
    """Return a method's two records, given each seed's result of :func:`train` for it and the baseline."""
    return [
        Record.of(
            f"AdamW, {name}: {scored}",
            fmean(seed[column] for seed in losses),
            BASELINE,
            fmean(seed[column] for seed in baseline),
            METHODS[name].target,
            unit="nats",
            ranks=ranks,
        )
        for column, scored in enumerate(("own models", "after consensus"))
    ]


def train_seeds(name: str, sources: Sequence[str], steps: int, seeds: Sequence[int]) -> list[list[float]]:
    """Return :func:`train`'s result for each seed, in a worker. Every rank must call this."""
    hvd.init()
    torch.set_num_threads(1)
    workload = SmallDecoder(replace(SmallDecoder.default, steps=steps), sources)
    losses = [train(workload, METHODS[name].arguments, seed) for seed in seeds]
    hvd.shutdown()
    return losses


def train(workload: SmallDecoder, arguments: Mapping[str, Any], seed: int) -> list[float]:
    """Return the ranks' mean held-out loss before and after ``consensus()``. Every rank must call this."""
    model, optimizer = workload.build(seed, workload.lr)
    distributed = hvd.DistributedOptimizer(optimizer, **arguments)
    scheduler = LambdaLR(distributed, workload.schedule)
    for batch in workload.batches(hvd.rank(), hvd.size(), seed, workload.task.steps):
        distributed.zero_grad()
        model(*batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        distributed.step()
        scheduler.step()

    @torch.no_grad()
    def held_out_loss() -> float:
        batches = workload.evaluation("held_out")
        total = torch.stack([len(batch[0]) * model(*batch) for batch in batches]).sum()
        return float(hvd.allreduce(total)) / sum(len(batch[0]) for batch in batches)

    before_consensus = held_out_loss()
    if "topology" in arguments:
        distributed.consensus()
    return [before_consensus, held_out_loss()]
