"""``hpc-fl bench collectives``: reductions beside Horovod's, gloo's and raw MPI's, in the same job.

On the virtual cluster (``where=lab``; needs root and iproute2), where the network is the bottleneck, and in
this machine's shared memory (``where=local``), where the computing is: docs/benchmarks/collectives.md.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives.cases import CASES, DENSE, PEERS, installed
from hpc_fl.bench.collectives.display import draw, print_table
from hpc_fl.bench.collectives.ranks import Series, Timing, timings_of
from hpc_fl.bench.collectives.records import SMALL, Place, records_of
from hpc_fl.bench.processes import TIME_LIMIT
from hpc_fl.bench.record import Record
from hpc_fl.errors import ConfigError, TransportTimeout
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.telemetry.track import track

_LAB_N: Final = 25_000_000
_LOCAL_N: Final = 1 << 24
_SWEEP_N: Final = 1_000_000
_SMALL_REPEATS: Final = 100
_HANGS_AFTER: Final = 600.0
_ENDURING: Final = "lowrank 4"

show = print_table


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("collectives", options)
    # All options are read before anything is measured.
    hosts, in_lab, locally = got.number("hosts", 2), _in_lab(got), _locally(got)
    records: list[Record] = []
    for place in _places(got):
        if place.name == "lab":
            found = _measure_in_lab(in_lab, hosts, got["rate"])
        else:
            found = (timings_of(series, ranks) for ranks, series in track(locally))
        for timings in found:
            some = records_of(place, timings, PEERS if got["peers"] != "0" else ())
            yield some
            records += some
    if got["plot"]:
        draw(records, Path(got["plot"]))


def _places(got: BenchmarkOptions) -> list[Place]:
    """Where to measure. Raises :class:`ConfigError` where a lab is asked for and cannot be had."""
    where, local = got["where"], Place("local", None)
    if where not in ("lab", "local", "both"):
        raise ConfigError(f"where: got {where!r}, expected lab, local or both")
    if where == "local":
        return [local]
    if reason := netns.why_not(got["rate"]):
        if where == "lab":
            raise ConfigError(reason)
        print(f"no virtual cluster, in shared memory only: {reason}", file=sys.stderr)
        return [local]
    return [Place("lab", netns.bits_per_second(got["rate"])), *([local] if where == "both" else [])]


def _series(got: BenchmarkOptions, n: int, **more: Any) -> Series:
    """All that was asked for, at n elements; ``more`` takes the place of what was asked for."""
    peers = [peer for peer in PEERS if got["peers"] != "0" and installed(peer)]
    asked: dict[str, Any] = {"schemes": got.names("schemes", CASES), "peers": peers}
    asked |= {"times": got.number("times"), "warmup": got.number("warmup")}
    return Series(n, **(asked | more))


def _small(got: BenchmarkOptions) -> Series:
    """Calls of 4 KB, which take as long as their overhead does."""
    schemes = [name for name in got.names("schemes", CASES) if name in DENSE]
    return _series(got, SMALL, schemes=schemes, warmup=1, repeats=_SMALL_REPEATS)


def _in_lab(got: BenchmarkOptions) -> dict[str, Series]:
    sizes, runs = got.numbers("n", 8) or (_LAB_N,), got.number("runs", 0)
    several = {f"lab: {n} elements": _series(got, n, wire=True) for n in sizes} | {"lab: 4 KB": _small(got)}
    if runs and _ENDURING in got.names("schemes", CASES):
        enduring = _series(got, sizes[0], schemes=(), peers=(), endure={_ENDURING: runs})
        several[f"lab: {runs} runs of {_ENDURING}"] = enduring
    return several


def _measure_in_lab(several: dict[str, Series], hosts: int, rate: str) -> Iterator[list[Timing]]:
    """Each series is a job of its own: one that hangs costs no other measurement."""
    with NetLab(hosts, rate) as lab:
        for series in track(several):
            limit = _HANGS_AFTER if series.endure else TIME_LIMIT
            try:
                yield timings_of(series, lab, limit)
            except TransportTimeout:
                if not series.endure:
                    raise
                name = f"{_ENDURING}, {series.endure[_ENDURING]} runs"
                yield [Timing(name, series.n, hosts, 1, limit, ended=0)]


def _locally(got: BenchmarkOptions) -> dict[str, tuple[int, Series]]:
    """Numbers of ranks in shared memory, each with what they measure."""
    n, ranks = got.numbers("n", 8), got.number("ranks", 2)
    few = _series(got, min([_SWEEP_N, *n]))
    several = [(ranks, _series(got, size)) for size in n or (_LOCAL_N,)]
    several += [(ranks, _small(got)), *((count, few) for count in got.numbers("p", 2))]
    return {f"local: {series.n} elements, {count} ranks": (count, series) for count, series in several}
