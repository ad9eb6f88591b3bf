"""``benchmarks.nodes``: the bytes, time and loss of two levels, and the loss of bounded top-k.

In two levels, the ranks of a node first sum their buffers exactly, and only the exchange between nodes is
compressed. In one level, every rank compresses its own buffer.
"""

from collections.abc import Iterator
from dataclasses import asdict, replace
from statistics import fmean
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.final_loss import TARGETS, target_of
from benchmarks.final_loss.job import Result, Run
from benchmarks.final_loss.ranks import train_each
from benchmarks.final_loss.simulation import SECONDS_PER_RUN
from benchmarks.final_loss.tasks import CODECS, TASKS
from benchmarks.nodes.simulation import simulate
from hpc_fl.bench.collectives.cases import Case, reducing
from hpc_fl.bench.collectives.ranks import Series, Timing, measure_all
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.collectives import reduction
from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

_NODES: Final = 2
_PER_NODE: Final = 2
_RANKS: Final = _NODES * _PER_NODE
_ONE_LEVEL: Final = "one level"
_BYTES_TARGETS: Final = {"onebit": 0.55}
_LOSS_TARGET: Final = 1.01
_RATES: Final = {"decoder": 2e-3, "minilm": 1e-4, "cnn": 0.05}
"""The learning rates that differ from those of ``benchmarks.final_loss``."""
_ON_THE_LINK: Final = ("onebit", "topk")
_METHODS: Final = dict.fromkeys((*map(str, TARGETS), *CODECS))


def _case(codec: Codec, levels: int) -> Case:
    opened = reducing(lambda transport, ledger, _: reduction(transport, codec, ledger=ledger, levels=levels))
    return Case(opened, has_residual=True)


CASES: Final = {f"{name} {levels}": _case(CODECS[name], levels) for name in _ON_THE_LINK for levels in (1, 2)}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each case."""
    opts = BenchmarkOptions("nodes", options)
    cases = {"link": _link, "levels": _levels, "bounded": _bounded}
    if not opts.numbers("seeds", 0):
        raise ConfigError("seeds: got none, expected numbers such as 0,1,2")
    for name in opts.names("case", cases):
        yield from cases[name](opts)


def _link(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time both forms alternately on the virtual cluster, and read the interfaces' counters."""
    if reason := netns.unavailable_reason(opts["rate"]):
        raise ConfigError(f"{reason} Leave out the case link.")
    series = Series(opts.number("n"), list(CASES), times=opts.number("times"), wire=True, cases=__name__)
    with NetLab(_NODES, opts["rate"]) as lab:
        answers = run_worker(measure_all, asdict(series), where=lab, per_host=_PER_NODE)
    timings = {answer["name"]: Timing(**answer) for answer in answers}

    for name in _ON_THE_LINK:
        one_level, two_levels = (timings[f"{name} {levels}"] for levels in (1, 2))
        assert one_level.wire is not None
        assert two_levels.wire is not None
        target = _BYTES_TARGETS.get(name)
        fields = {"n": one_level.n, "ranks": _RANKS}
        yield [
            Record.of(
                f"{name}: a host's bytes",
                two_levels.wire,
                _ONE_LEVEL,
                one_level.wire,
                target,
                unit="B",
                **fields,
            ),
            Record.of(f"{name}: time", two_levels.seconds, _ONE_LEVEL, one_level.seconds, 1.0, **fields),
        ]


def _levels(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Train with ``ddp.compress`` in one level and in two, on ranks that play two nodes."""
    seeds = opts.numbers("seeds", 0)
    methods = opts.names("methods", _METHODS)
    sources = {task: TASKS[task].locate(opts) for task in opts.names("task", TASKS)}
    for task, located in sources.items():
        plain = Run(task, located, _steps(opts, task), _lr_factor(task), 0, None, nodes=_NODES)

        def loss(run: Run) -> float:
            runs = [asdict(replace(run, seed=seed)) for seed in seeds]
            answers = run_worker(train_each, runs, where=_RANKS, timeout=SECONDS_PER_RUN * len(runs))
            return fmean(Result(*fields).loss for fields in answers)

        dense = loss(plain)
        fields = {"unit": TASKS[task].unit, "ranks": _RANKS}
        for method in track({f"{task}, {method}": method for method in methods}):
            # A method is a codec's name, or the factor by which ddp.compress is to shrink the bytes.
            saving = None if method in CODECS else float(method)
            chosen = replace(plain, saving=saving, codec="" if saving else method)
            one_level, two_levels = (loss(replace(chosen, levels=levels)) for levels in (1, 2))
            method_label = f"1/{method}" if saving else method
            title = f"{task}, {method_label}: two levels"
            target = target_of(task, saving) if saving else None
            yield [
                Record.of(title, two_levels, _ONE_LEVEL, one_level, _LOSS_TARGET, **fields),
                Record.of(title, two_levels, "DDP", dense, target, **fields),
            ]


def _bounded(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Train on many ranks, which are threads, with the exact and the bounded sum of top-k."""
    seeds = opts.numbers("seeds", 0)
    ranks = opts.number("ranks", 2)
    runs = [Run("cnn", [], _steps(opts, "cnn"), _lr_factor("cnn"), seed, None) for seed in seeds]
    losses = {
        name: fmean(simulate(run, ranks, name) for run in runs)
        for name in track({name: name for name in ("dense", "exact", "bounded")})
    }
    yield [
        Record.of(
            "cnn, top-k 1%: bounded", losses["bounded"], name, losses[name], None, unit="nats", ranks=ranks
        )
        for name in ("exact", "dense")
    ]


def _steps(opts: BenchmarkOptions, task: str) -> int:
    return opts.number("steps") if opts["steps"] else TASKS[task].steps


def _lr_factor(task: str) -> float:
    return _RATES.get(task, TASKS[task].lr) / TASKS[task].lr
