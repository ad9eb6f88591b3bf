"""``benchmarks.parties``: the loss and the bytes of 1-bit against dense, between parties of FSDP2 ranks."""

from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from statistics import fmean
from typing import Final

import torch
from torch import Tensor, distributed, nn
from torch.distributed.device_mesh import DeviceMesh

from benchmarks import BenchmarkOptions
from benchmarks.hsdp.llama import TEXT, Run, sharded_llama, text_of
from benchmarks.time_to_loss.workloads import FromScratch, cosine
from hpc_fl.bench.collectives.cases import gloo_group
from hpc_fl.bench.collectives.wire import wire_bytes
from hpc_fl.bench.processes import TIME_LIMIT, run_worker, worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.errors import ConfigError, HpcFlError
from hpc_fl.optimizers import FedAvg, party_mesh

_LOSS_CASES: Final = {"allreduce": (2, 1.02), "ring": (4, 1.04)}
"""The number of parties, and the highest loss of 1-bit against dense."""
_BYTES_TARGET: Final = 1 / 18
_PER_PARTY: Final = 2
_CODECS: Final = (None, "onebit")
_STEPS: Final = 10
"""The steps of the smallest party in a round. Without gossip, each further party has half as many more."""
_LR = 0.003
_ROWS = 4
_RATE = "1gbit"


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each case."""
    opts = BenchmarkOptions("parties", options)
    cases = opts.names("case", dict.fromkeys([*_LOSS_CASES, "link"]))
    seeds = opts.numbers("seeds", 0)
    if not seeds:
        raise ConfigError("seeds: got none, expected numbers such as 0,1,2")
    if "link" in cases and (reason := netns.unavailable_reason(_RATE)):
        raise ConfigError(f"{reason} Leave out the case link.")
    if find_spec("transformers") is None:
        raise HpcFlError(
            'The benchmark parties needs the package transformers: pip install "transformers>=5"'
        )

    [source] = FromScratch.locate(TEXT, opts)
    for case in cases:
        if case == "link":
            with NetLab(2, _RATE) as lab:
                dense, onebit = run_worker(round_bytes, source, where=lab, per_host=_PER_PARTY)
            yield [
                Record.of("1-bit: a host's bytes in a round", onebit, "dense", dense, _BYTES_TARGET, unit="B")
            ]
            continue

        parties, target = _LOSS_CASES[case]
        ranks = parties * _PER_PARTY
        limit = TIME_LIMIT * 2 * len(seeds)
        pairs = run_worker(losses, source, case, opts.number("rounds"), seeds, where=ranks, timeout=limit)
        # Only the mean over the seeds has a target.
        seed_rows = [(f"seed {seed}", pair, None) for seed, pair in zip(seeds, pairs, strict=True)]
        mean_losses = map(fmean, zip(*pairs, strict=True))
        yield [
            Record.of(f"{case}, 1-bit: {name}", onebit, "dense", dense, row_target, unit="nats", ranks=ranks)
            for name, (dense, onebit), row_target in [*seed_rows, ("mean", mean_losses, target)]
        ]


def losses(source: str, case: str, rounds: int, seeds: Sequence[int]) -> list[list[float]]:
    """Return the mean held-out loss of the parties' models, for each seed and codec (collective)."""
    with worker(threads=1) as (transport, _), gloo_group(transport):
        mesh = party_mesh(_PER_PARTY, device="cpu")
        runs = (Run(source, "adamw", _LR, 64, rounds, seed) for seed in seeds)
        return [
            [_train(seed_run, mesh, codec, gossips=case == "ring") for codec in _CODECS] for seed_run in runs
        ]


def _train(run: Run, mesh: DeviceMesh, codec: str | None, *, gossips: bool) -> float:
    """Train for ``run.steps`` rounds. Each party has one stretch of the text, and so its own topics."""
    text = text_of(run.source)
    party = mesh["across"].get_local_rank()
    steps = [_STEPS if gossips else _STEPS * (2 + index) // 2 for index in range(mesh["across"].size())]
    # A party's share of the text is proportional to its steps in a round.
    rows_per_step = len(text.training_rows) // sum(steps)
    first_row = rows_per_step * sum(steps[:party])
    rows = text.training_rows[first_row:][: rows_per_step * steps[party]]

    model, _ = sharded_llama(run, mesh["inside"])
    optimizer = torch.optim.AdamW(model.parameters(), run.lr, (0.9, 0.99), weight_decay=0.1, fused=True)
    federation = FedAvg(
        model, mesh["across"], weight=len(rows), codec=codec, topology="ring" if gossips else None
    )

    generator = torch.Generator().manual_seed(run.seed * mesh.size() + mesh.get_rank())
    total_steps = run.steps * steps[party]
    for step in range(total_steps):
        optimizer.param_groups[0]["lr"] = run.lr * cosine(step, steps=total_steps)
        _step(model, optimizer, rows[torch.randint(len(rows), (_ROWS,), generator=generator)])
        if (step + 1) % steps[party] == 0:
            federation.round()
    federation.close()

    # The ranks of a party divide the held-out inputs and targets among themselves.
    columns = (
        torch.cat(batches).tensor_split(_PER_PARTY)
        for batches in zip(*text.evaluation("held_out"), strict=True)
    )
    with torch.no_grad():
        loss = model(*(parts[mesh["inside"].get_local_rank()] for parts in columns))
    distributed.all_reduce(loss)
    return float(loss) / mesh.size()


def _step(model: nn.Module, optimizer: torch.optim.Optimizer, rows: Tensor) -> None:
    model(rows[:, :-1].long(), rows[:, 1:].long()).backward()
    optimizer.step()
    optimizer.zero_grad()


def round_bytes(source: str) -> list[int]:
    """Return for each codec the bytes of the busier host's interface, in the cheapest of three rounds."""
    sent = torch.zeros(len(_CODECS), 3, dtype=torch.int64)  # [codec, round]
    with worker(threads=1) as (transport, _), gloo_group(transport):
        mesh = party_mesh(_PER_PARTY, device="cpu")
        for codec, sent_by_round in zip(_CODECS, sent, strict=True):
            model, _ = sharded_llama(Run(source, "adamw", _LR, 256, 0), mesh["inside"])
            optimizer = torch.optim.AdamW(model.parameters(), _LR)
            federation = FedAvg(model, mesh["across"], codec=codec)
            for round_index in range(len(sent_by_round)):
                before = wire_bytes(with_retransmissions=True)
                distributed.barrier()
                _step(model, optimizer, text_of(source).training_rows[mesh.get_rank() :][:_ROWS])
                federation.round()
                distributed.barrier()
                sent_by_round[round_index] = wire_bytes(with_retransmissions=True) - before
            federation.close()
        distributed.all_reduce(sent, distributed.ReduceOp.MAX)
    return sent.amin(1).tolist()
