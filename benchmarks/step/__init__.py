"""``benchmarks.step``: steps of ``hvd.DistributedOptimizer`` and ``ddp.compress``, against Horovod and DDP.

Computation is the bottleneck in shared memory, and the network is on the virtual cluster.
"""

from collections.abc import Callable, Iterator, Sequence
from math import log
from typing import Any, Final, TypeAlias

from benchmarks import BenchmarkOptions
from benchmarks.step.ddp_hooks import BUILT_IN, COMPRESSED, DDP, DENSE, POWERSGD
from benchmarks.step.overhead import SELECTIONS, memory_records, time_records
from benchmarks.step.ranks import accuracies, measure_all
from hpc_fl.bench.collectives.cases import HOROVOD, installed
from hpc_fl.bench.collectives.ranks import best_settings
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

_ALONE = "no exchange"
_AFTERWARDS = "dense afterwards"
_ENCODED: Final = ("onebit", "topk 1%")
_FIRST_LOSS: Final = log(2048)
"""The MLP's initial loss, with 2,048 classes. Losses within 1% of this value count as equal."""
_ELEMENTS: Final = {"resnet18": 11_200_000, "mlp": 16_800_000, "transformer": 10_000_000, "latency": 1 << 10}
"""The number of gradient elements that Horovod reduces, by case."""
_Measured: TypeAlias = dict[str, dict[str, float]]
_Where: TypeAlias = int | NetLab


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("step", options)
    cases = opts.names("case", _CASES)
    if opts["subjects"] not in SELECTIONS:
        raise ConfigError(f"subjects: got {opts['subjects']!r}, expected one of {', '.join(SELECTIONS)}")
    in_lab = {"lab", "ddp", "hidden"} & {*cases}
    if in_lab and (reason := netns.unavailable_reason(opts["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave out {', '.join(sorted(in_lab))}")
    for name in track({name: name for name in cases}):
        yield _CASES[name](opts, name)


def _measure(opts: BenchmarkOptions, kind: str, where: _Where, *names: str) -> _Measured:
    present = [name for name in names if name != HOROVOD or installed(name)]
    settings = best_settings(_ELEMENTS[kind], where) if HOROVOD in present else {}
    times = opts.number("times")
    results: _Measured = run_worker(measure_all, kind, present, times, where=where, variables=dict(settings))
    return results


def _records(
    measured: _Measured, targets: Sequence[tuple[str, str, float | None]], title: str, **fields: Any
) -> list[Record]:
    """Build a record for each (subject, baseline, target) whose baseline was measured."""
    return [
        Record.of(
            f"{title}, {name}", measured[name]["seconds"], other, measured[other]["seconds"], target, **fields
        )
        for name, other, target in targets
        if other in measured
    ]


def _locally(opts: BenchmarkOptions, kind: str) -> list[Record]:
    """Time a step of model ``kind`` in shared memory."""
    ranks = opts.number("ranks", 2)
    results = _measure(opts, kind, ranks, _ALONE, "dense", HOROVOD, DDP)
    targets = (("dense", HOROVOD, 0.95), ("dense", DDP, 1.0), ("dense", _ALONE, None))
    return _records(results, targets, f"{kind}, a step", ranks=ranks)


def _latency(opts: BenchmarkOptions, _: str) -> list[Record]:
    """Time an allreduce of 4 KB."""
    ranks = opts.number("ranks", 2)
    results = _measure(opts, "latency", ranks, "dense", HOROVOD)
    return _records(results, [("dense", HOROVOD, 1 / 20)], "allreduce of 4 KB", n=1 << 10, ranks=ranks)


def _in_lab(opts: BenchmarkOptions, _: str) -> list[Record]:
    """Time a step of the MLP on the virtual cluster, and compare the losses after equally many steps."""
    hosts = opts.number("hosts", 2)
    with NetLab(hosts, opts["rate"]) as lab:
        results = _measure(opts, "mlp", lab, _ALONE, "dense", *_ENCODED, HOROVOD, DDP, POWERSGD)
    targets: list[tuple[str, str, float | None]] = [("dense", HOROVOD, 1.05)]
    for name in _ENCODED:
        targets += [(name, HOROVOD, 1 / 2.5), (name, POWERSGD, 1 / 2)]
    targets += [(name, _ALONE, None) for name in ("dense", *_ENCODED)]
    title = f"mlp, {hosts} hosts, {opts['rate']}, a step"
    allowed = results[POWERSGD]["loss"] + _FIRST_LOSS / 100
    losses = [
        Record.at_most(f"loss at the end, {name} against {POWERSGD}", results[name]["loss"], allowed, "nats")
        for name in _ENCODED
    ]
    return _records(results, targets, title, ranks=hosts) + losses


def _ddp_in_lab(opts: BenchmarkOptions, _: str) -> list[Record]:
    """Time a step of the MLP on the virtual cluster with DDP, its built-in hooks and ``ddp.compress``."""
    hosts = opts.number("hosts", 2)
    with NetLab(hosts, opts["rate"]) as lab:
        results = _measure(opts, "mlp with a batch per rank", lab, DDP, *BUILT_IN, DENSE, *COMPRESSED)
    return ddp_records(results, f"mlp, {hosts} hosts, {opts['rate']}, a step", hosts)


def ddp_records(results: _Measured, title: str, ranks: int) -> list[Record]:
    """Compare ``ddp.compress`` with DDP and with the fastest built-in hook of the same run."""
    best = min(BUILT_IN, key=lambda name: results[name]["seconds"])
    targets: list[tuple[str, str, float | None]] = [(name, DDP, None) for name in BUILT_IN]
    targets += [(DENSE, DDP, 1.05)]
    for name in COMPRESSED:
        targets += [(name, DDP, 0.5), (name, best, 0.7)]

    differing = results[DENSE]["differing"]
    equal = Record(
        f"{DENSE}, weights that differ from DDP's", n=0, ranks=ranks, threads=1, seconds=differing,
        yardstick="allowed", yardstick_seconds=0.0, ratio=None, bytes=0, bar=None, holds=differing == 0,
        unit="weights",
    )  # fmt: skip
    loss = {name: results[name]["loss"] for name in results}
    losses = [
        Record.of(f"loss at the end, {name}", loss[name], DDP, loss[DDP], None, ranks=ranks, unit="nats")
        for name in (best, *COMPRESSED)
    ]
    return [*_records(results, targets, title, ranks=ranks), equal, *losses]


def _hidden(opts: BenchmarkOptions, _: str) -> list[Record]:
    """Measure the share of the transformer's allreduce that overlaps with its backward pass."""
    hosts = opts.number("hosts", 2)
    with NetLab(hosts, opts["rate"]) as lab:
        results = _measure(opts, "transformer of 1024 words", lab, _ALONE, "dense", _AFTERWARDS)
    alone, dense, afterwards = (results[name]["after"] for name in (_ALONE, "dense", _AFTERWARDS))
    # These are the seconds after the last gradient. Without overlap, the whole exchange lies there, and takes
    # afterwards - alone. The overlap saves afterwards - dense of that.
    share = 100 * (afterwards - dense) / (afterwards - alone)
    title = f"transformer, {hosts} hosts, {opts['rate']}, share of the exchange hidden"
    return [Record.at_least(title, share, 60.0, "%", ranks=hosts)]


def _accuracy(opts: BenchmarkOptions, _: str) -> list[Record]:
    """Compare each compression's accuracy on the digits with that of dense gradients, less half a point."""
    ranks = opts.number("ranks", 2)
    results = run_worker(accuracies, opts.number("steps"), opts.numbers("seeds", 0), where=ranks)
    wanted = results.pop("dense") - 0.5
    return [
        Record.at_least(f"digits, {name}", reached, wanted, "%", ranks=ranks)
        for name, reached in results.items()
    ]


_CASES: Final[dict[str, Callable[[BenchmarkOptions, str], list[Record]]]] = {
    **dict.fromkeys(("resnet18", "mlp", "transformer"), _locally),
    "latency": _latency,
    "lab": _in_lab,
    "ddp": _ddp_in_lab,
    "hidden": _hidden,
    "accuracy": _accuracy,
    "overhead": lambda opts, _: time_records(opts.number("ranks", 2), opts.number("times"), opts["subjects"]),
    "memory": lambda opts, _: memory_records(opts.number("ranks", 2), opts.number("nodes"), opts["subjects"]),
}
