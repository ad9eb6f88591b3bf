"""``hpc-fl bench gossip``: what gossip reaches beside FedAvg, and how long an exchange with neighbours takes.

``digits``: accuracies (:mod:`hpc_fl.bench.gossip.digits`). ``lab``: exchanges on the virtual cluster beside
Horovod's allreduce and the link's limit; needs root and iproute2. ``small``: exchanges of 4 KB in shared
memory, beside MPI's own Sendrecv in the same job.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.collectives.cases import HOROVOD, SENDRECV, installed
from hpc_fl.bench.collectives.ranks import Series, timings_of
from hpc_fl.bench.collectives.records import SMALL, Place, records_of
from hpc_fl.bench.gossip import cases, digits
from hpc_fl.bench.gossip.cases import LAB, SHORT
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.errors import ConfigError
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.telemetry.track import track

_ROW: Final = 100
"""Small exchanges in a row; then it is the others' turn."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("gossip", options, jobs=str(len(os.sched_getaffinity(0))), config=str(DIGITS))
    places = got.names("where", _PLACES)
    if "lab" in places and (reason := netns.why_not(got["rate"])):
        raise ConfigError(f"where: no virtual cluster: {reason}; expected where=digits,small")
    for place in places:
        yield from _PLACES[place](got)


def _digits(got: BenchmarkOptions) -> Iterator[list[Record]]:
    runs = Runs(Path(got["config"]), got.number("rounds"), got.number("ranks"), got.numbers("seeds", 0))
    return digits.records_of(got.names("case", digits.CASES), runs, got.number("jobs"))


def _lab(got: BenchmarkOptions) -> Iterator[list[Record]]:
    peers = (HOROVOD,) if got["peers"] != "0" else ()
    schemes, there = got.names("schemes", LAB), [peer for peer in peers if installed(peer)]
    turns = got.number("times"), got.number("warmup")
    series = Series(got.number("n", 8), schemes, there, *turns, wire=True, cases=cases.__name__)
    for _ in track({"lab: exchanges with neighbours": series}):
        with NetLab(got.number("hosts", 2), got["rate"]) as lab:
            timings = timings_of(series, lab)
        yield records_of(Place("lab", netns.bits_per_second(got["rate"])), timings, peers, LAB)


def _small(got: BenchmarkOptions) -> Iterator[list[Record]]:
    exchanges = got.number("exchanges")
    row = min(_ROW, exchanges)
    turns = exchanges // row, 1, row
    series = Series(SMALL, tuple(SHORT), (SENDRECV,), *turns, cases=cases.__name__, statistic="mean")
    for _ in track({"small: exchanges of 4 KB": series}):
        yield records_of(Place("local", None), timings_of(series, 2), (SENDRECV,), SHORT)


_PLACES: Final = {"digits": _digits, "lab": _lab, "small": _small}
