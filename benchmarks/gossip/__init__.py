"""``benchmarks.gossip``: gossip's accuracy compared with FedAvg's, and the time of a neighbour exchange.

``digits``, ``defaults``, ``table``, ``strategies`` and ``adam`` measure accuracy, and ``step`` the processor
time of a round.

``lab`` times exchanges on the virtual cluster against Horovod's allreduce and the link limit, and needs
root and iproute2. ``small`` times 4 KB exchanges against ``MPI.Sendrecv``. ``stragglers`` times the way to an
accuracy, ``kernels`` the fused passes, and ``placement`` a ring on the virtual cluster.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from benchmarks.gossip import adam, cases, costs, defaults, digits, one_step, stragglers, strategies, table
from benchmarks.gossip.cases import LAB, SHORT
from hpc_fl.bench.collectives.cases import HOROVOD, SENDRECV, installed
from hpc_fl.bench.collectives.ranks import Series, timings_of
from hpc_fl.bench.collectives.records import SMALL, Place, records_of
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

_BLOCK: Final = 100
"""The number of consecutive small exchanges of one subject."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the parts that ``where`` selects."""
    opts = BenchmarkOptions("gossip", options, jobs=str(len(os.sched_getaffinity(0))), config=str(DIGITS))
    places = opts.names("where", _PLACES)
    needs_lab = {"lab", "placement"} & {*places} or ("stragglers" in places and opts.number("rtt", 0))
    if needs_lab and (reason := netns.unavailable_reason(opts["rate"])):
        raise ConfigError(f"where: no virtual cluster: {reason}; expected where=digits,small")
    for place in places:
        yield from _PLACES[place](opts)


def _digits(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    runs = Runs(
        Path(opts["config"]), _number(opts, "rounds", 100), opts.number("ranks"), opts.numbers("seeds", 0)
    )
    return digits.records_of(opts.names("case", digits.CASES), runs, opts.number("jobs"))


def _defaults(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    grid = defaults.Grid(
        root=Path(opts["fashion"]),
        models=opts.names("models", defaults.MODELS),
        partitions=opts.names("partitions", defaults.PARTITIONS),
        graphs=opts.names("graphs", defaults.TARGETS),
        codecs=opts.names("codecs", defaults.CODECS),
        seeds=opts.numbers("seeds", 0),
        parties=_number(opts, "parties", 16, least=2),
        rounds=_number(opts, "rounds", 30),
        steps=opts.number("steps") if opts["steps"] else None,
    )
    return defaults.records_of(grid, opts.number("jobs"))


def _table(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    parties = _number(opts, "parties", 8, least=2)
    rounds = _number(opts, "rounds", 30, least=2)
    return table.records_of(opts.numbers("seeds", 0), parties, rounds)


def _strategies(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    parties = _number(opts, "parties", 16, least=2)
    rounds = _number(opts, "rounds", 150)
    return strategies.records_of(opts.numbers("seeds", 0), parties, rounds)


def _step(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    return one_step.records_of(_number(opts, "rounds", 30))


def _adam(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    return adam.records_of(opts, _number(opts, "parties", 4, least=2), _number(opts, "steps", 400))


def _stragglers(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    parties = _number(opts, "parties", 16, least=2)
    rounds = _number(opts, "rounds", 100)
    rates = [thousandths / 1000 for thousandths in opts.numbers("rates", 1)]
    return stragglers.records_of(
        stragglers.Setting(opts["fashion"], parties, rounds, opts.number("sleep") / 1000, rates),
        opts.names("methods", stragglers.METHODS),
        opts.names("partitions", stragglers.PARTITIONS),
        opts.numbers("seeds", 0),
        opts.number("rtt", 0) / 1000,
        opts.number("jobs"),
    )


def _number(opts: BenchmarkOptions, key: str, default: int, least: int = 1) -> int:
    """Parse an option whose default depends on the part."""
    return opts.number(key, least) if opts[key] else default


def _lab(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    peers = (HOROVOD,) if opts["peers"] != "0" else ()
    schemes = opts.names("schemes", LAB)
    present = [peer for peer in peers if installed(peer)]
    times = opts.number("times")
    warmup = opts.number("warmup")
    series = Series(opts.number("n", 8), schemes, present, times, warmup, wire=True, cases=cases.__name__)
    # This loop has one pass. ``track`` only announces it.
    for _ in track({"lab: exchanges with neighbours": series}):
        with NetLab(opts.number("hosts", 2), opts["rate"]) as lab:
            timings = timings_of(series, lab)
        yield records_of(Place("lab", netns.bits_per_second(opts["rate"])), timings, peers, LAB)


def _small(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    exchanges = opts.number("exchanges")
    block = min(_BLOCK, exchanges)
    times = exchanges // block
    warmup = 1
    series = Series(
        SMALL, tuple(SHORT), (SENDRECV,), times, warmup, block, cases=cases.__name__, statistic="mean"
    )
    for _ in track({"small: exchanges of 4 KB": series}):
        yield records_of(Place("local", None), timings_of(series, 2), (SENDRECV,), SHORT)


_PLACES: Final = {
    "digits": _digits,
    "defaults": _defaults,
    "table": _table,
    "strategies": _strategies,
    "step": _step,
    "adam": _adam,
    "stragglers": _stragglers,
    "kernels": lambda opts: costs.kernel_records(opts.number("n", 8), opts.number("times")),
    "placement": lambda opts: costs.placement_records(opts["rate"], opts.number("times")),
    "lab": _lab,
    "small": _small,
}
