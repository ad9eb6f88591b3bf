"""``benchmarks.hsdp``: the loss, bytes and step time of ``ddp.compress`` against plain HSDP."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from importlib.util import find_spec
from itertools import chain
from statistics import fmean
from typing import Any, Final

import torch

from benchmarks import BenchmarkOptions
from benchmarks.hsdp.llama import BF16, DEFAULT, NO_EXCHANGE, ONE_D, PLAIN, TEXT, Run, unigram_loss
from benchmarks.hsdp.ranks import HOSTS, PER_HOST, WARMUP, Cost, costs, losses
from benchmarks.time_to_loss.workloads import FromScratch
from hpc_fl.bench.processes import TIME_LIMIT, run_worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError, HpcFlError

LOSS_TARGET: Final = 1.01
BYTES_TARGET: Final = 1 / 7
TIME_TARGET: Final = 0.4
_UNIGRAM_TARGET: Final = 0.8
"""A run that ends above this share of a unigram model's loss is too short to show what compression costs."""
_RATES: Final = {"adamw": 0.003, "muon": 0.024, "muon_dtensor": 0.024}
"""The peak learning rates with which plain HSDP ends at the lowest loss, by optimiser."""
_COMPARED: Final = {
    **dict.fromkeys(("adamw", "muon"), ((DEFAULT, PLAIN), (DEFAULT, BF16), (NO_EXCHANGE, PLAIN))),
    # On a 2-D mesh, DTensor spreads Muon's matrix products over the hosts, without compression.
    "muon_dtensor": ((DEFAULT, PLAIN), (ONE_D, PLAIN)),
}
"""The pairs of an exchange and its baseline that the case ``link`` compares, by optimiser."""
_LOSS_WIDTH: Final = 64
_RANKS: Final = HOSTS * PER_HOST


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each case and optimiser."""
    opts = BenchmarkOptions("hsdp", options)
    cases = {"loss": _loss, "link": _link}
    chosen = opts.names("case", cases)
    optimizers = opts.names("optimizer", _RATES)
    if not opts.numbers("seeds", 0):
        raise ConfigError("seeds: got none, expected numbers such as 0,1,2")
    if opts.number("width") % 8:
        raise ConfigError(f"width: got {opts['width']}, expected a multiple of 8")
    if {*optimizers} - {"adamw"} and not hasattr(torch.optim, "Muon"):
        raise ConfigError(f"optimizer: torch {torch.__version__} has no Muon. Pass optimizer=adamw.")
    if "link" in chosen and (reason := netns.unavailable_reason(opts["rate"])):
        raise ConfigError(f"{reason} Leave out the case link.")
    if find_spec("transformers") is None:
        raise HpcFlError('The benchmark hsdp needs the package transformers: pip install "transformers>=5"')

    [source] = FromScratch.locate(TEXT, opts)
    for name in track({name: name for name in chosen}):
        # On DTensors, Muon takes the steps of muon in several times the time.
        names = optimizers or [key for key in _RATES if name == "link" or key != "muon_dtensor"]
        steps = opts.number("steps")
        tuned = [Run(source, optimizer, _RATES[optimizer], _LOSS_WIDTH, steps) for optimizer in names]
        yield from cases[name](opts, tuned)


def _loss(opts: BenchmarkOptions, tuned: Sequence[Run]) -> Iterator[list[Record]]:
    """Train with and without compression for each seed, and without it at other rates for the first seed."""
    seeds = opts.numbers("seeds", 0)
    percents = opts.numbers("lr")
    # For each optimiser: the plain runs, the compressed runs, and plain runs at other learning rates.
    plans = {
        base.optimizer: (
            [replace(base, seed=seed) for seed in seeds],
            [replace(base, seed=seed, exchange=DEFAULT) for seed in seeds],
            [replace(base, seed=seeds[0], lr=base.lr * percent / 100) for percent in percents],
        )
        for base in tuned
    }
    runs: list[Run] = []
    for plain, compressed, other_rates in plans.values():
        runs += [*plain, *compressed, *other_rates]

    answers = run_worker(losses, [asdict(run) for run in runs], where=_RANKS, timeout=TIME_LIMIT * len(runs))
    loss = dict(zip(runs, answers, strict=True))
    unigram = unigram_loss(runs[0].source)
    for plain, compressed, other_rates in plans.values():
        yield _loss_records(loss, plain, compressed, other_rates, unigram)


def _loss_records(
    loss: Mapping[Run, float], plain: list[Run], ours: list[Run], other_rates: list[Run], unigram: float
) -> list[Record]:
    def record(title: str, value: float, baseline: str, base: float, bar: float, **more: Any) -> Record:
        return Record.of(f"{plain[0].optimizer}, {title}", value, baseline, base, bar, **fields, **more)

    fields: dict[str, Any] = {"unit": "nats", "ranks": _RANKS}
    least = loss[plain[0]]
    mean = fmean(loss[run] for run in plain)
    records = [record(PLAIN, mean, "a unigram model", unigram, _UNIGRAM_TARGET)]
    # Check the tuning: at any other learning rate, plain HSDP must not end lower than at the tuned one.
    for trial in other_rates:
        verdict = {"better": "higher", "holds": not loss[trial] < least}  # A run that diverges is no better.
        records.append(
            record(f"{PLAIN} at {trial.lr:g}", loss[trial], f"at {plain[0].lr:g}", least, 1.0, **verdict)
        )
    for trial, dense in zip(ours, plain, strict=True):
        records.append(record(f"{DEFAULT}: seed {trial.seed}", loss[trial], PLAIN, loss[dense], LOSS_TARGET))
    return [*records, record(f"{DEFAULT}: mean", fmean(loss[run] for run in ours), PLAIN, mean, LOSS_TARGET)]


def _link(opts: BenchmarkOptions, tuned: Sequence[Run]) -> Iterator[list[Record]]:
    """Time every exchange in turns on the virtual cluster, and read the interfaces' counters."""
    width = opts.number("width")
    steps = WARMUP + opts.number("times")
    runs = [
        replace(run, width=width, layers=opts.number("layers"), steps=steps, exchange=name)
        for run in tuned
        for name in dict.fromkeys(chain(*_COMPARED[run.optimizer]))
    ]
    with NetLab(HOSTS, opts["rate"]) as lab:
        answers = run_worker(costs, [asdict(run) for run in runs], where=lab, per_host=PER_HOST)
    cost = {(run.optimizer, run.exchange): Cost(*fields) for run, fields in zip(runs, answers, strict=True)}

    for optimizer in (run.optimizer for run in tuned):
        records = []
        for name, baseline in _COMPARED[optimizer]:
            ours = cost[optimizer, name]
            base = cost[optimizer, baseline]
            title = f"{optimizer}, {name}"
            has_targets = baseline == PLAIN and name != NO_EXCHANGE
            bytes_target, time_target = (BYTES_TARGET, TIME_TARGET) if has_targets else (None, None)
            fields = {"n": ours.n, "ranks": _RANKS, "wire": ours.wire}
            records += [
                Record.of(
                    f"{title}: a host's bytes",
                    ours.wire,
                    baseline,
                    base.wire,
                    bytes_target,
                    unit="B",
                    **fields,
                ),
                Record.of(f"{title}: a step", ours.seconds, baseline, base.seconds, time_target, **fields),
            ]
        yield records
