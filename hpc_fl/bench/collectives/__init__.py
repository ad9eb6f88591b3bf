"""``hpc-fl bench collectives``: reductions compared with Horovod, gloo and raw MPI in the same job.

The network is the bottleneck on the virtual cluster (``where=lab``; needs root and iproute2), and computation
is in shared memory (``where=local``). See benchmarks/reports/collectives.md.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives import processor_time
from hpc_fl.bench.collectives.cases import CASES, DENSE, PEERS, POWERSGD, installed
from hpc_fl.bench.collectives.display import draw, print_table
from hpc_fl.bench.collectives.ranks import Series, Timing, timings_of
from hpc_fl.bench.collectives.records import MEDIUM, SMALL, Place, records_of
from hpc_fl.bench.processes import TIME_LIMIT
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError, TransportTimeout

_LAB_N: Final = 25_000_000
_LOCAL_N: Final = 1 << 24
_SMALL_REPEATS: Final = 100
_HANGS_AFTER: Final = 600.0
_LOW_RANK: Final = "lowrank 4"

show = print_table


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each series, on the virtual cluster and in shared memory."""
    opts = BenchmarkOptions("collectives", options)

    # All options are read before anything is measured.
    hosts = opts.number("hosts", 2)
    lab_series = _lab_series(opts)
    local_series = _local_series(opts)
    if opts["where"] == "processor":
        n = opts.number("n", 8) if opts["n"] else processor_time.N
        rank_counts = opts.numbers("p", 2) if "p" in opts.given else processor_time.RANKS
        repeats = {"times": opts.number("times"), "warmup": opts.number("warmup")}
        yield from ([record] for record in processor_time.compare_codecs(n, rank_counts, **repeats))
        return

    records: list[Record] = []
    for place in _places(opts):
        if place.name == "lab":
            results = _measure_in_lab(lab_series, hosts, opts["rate"])
        else:
            results = (timings_of(series, ranks) for ranks, series in track(local_series))
        for timings in results:
            peers = PEERS if opts["peers"] != "0" else ()
            series_records = records_of(place, timings, peers)
            yield series_records
            records += series_records
    if opts["plot"]:
        draw(records, Path(opts["plot"]))


def _places(opts: BenchmarkOptions) -> list[Place]:
    """Return where to measure. Raises :class:`ConfigError` if ``where=lab`` but no cluster can be created."""
    where = opts["where"]
    local = Place("local", None)
    if where not in ("lab", "local", "both"):
        raise ConfigError(f"where: got {where!r}, expected lab, local, both or processor")
    if where == "local":
        return [local]
    if reason := netns.unavailable_reason(opts["rate"]):
        if where == "lab":
            raise ConfigError(reason)
        print(f"no virtual cluster, in shared memory only: {reason}", file=sys.stderr)
        return [local]
    lab = Place("lab", netns.bits_per_second(opts["rate"]))
    return [lab, local] if where == "both" else [lab]


def _series(opts: BenchmarkOptions, n: int, **more: Any) -> Series:
    """Build a series, which is what one job measures, on ``n`` elements. ``more`` overrides the options."""
    peers = [peer for peer in PEERS if opts["peers"] != "0" and installed(peer)]
    schemes = more.get("schemes", opts.names("schemes", CASES))
    if peers and _LOW_RANK in schemes:
        peers.append(POWERSGD)
    fields: dict[str, Any] = {"schemes": schemes, "peers": peers, "floors": n > SMALL}
    fields |= {"times": opts.number("times"), "warmup": opts.number("warmup")}
    return Series(n, **(fields | more))


def _small(opts: BenchmarkOptions) -> Series:
    """Build the series of 4 KB calls, whose time is all overhead."""
    schemes = [name for name in opts.names("schemes", CASES) if name in DENSE]
    return _series(opts, SMALL, schemes=schemes, warmup=1, repeats=_SMALL_REPEATS)


def _lab_series(opts: BenchmarkOptions) -> dict[str, Series]:
    sizes = opts.numbers("n", 8) or (_LAB_N,)
    runs = opts.number("runs", 0)
    series_by_name = {f"lab: {n} elements": _series(opts, n, wire=True) for n in sizes}
    series_by_name["lab: 4 KB"] = _small(opts)
    if runs and _LOW_RANK in opts.names("schemes", CASES):
        # This series times nothing. It only tests that many short runs end without a hang.
        stress = _series(opts, sizes[0], schemes=(), peers=(), endure={_LOW_RANK: runs})
        series_by_name[f"lab: {runs} runs of {_LOW_RANK}"] = stress
    return series_by_name


def _measure_in_lab(series_by_name: dict[str, Series], hosts: int, rate: str) -> Iterator[list[Timing]]:
    """Run each series as a separate job, so that a hang loses no other measurement."""
    with NetLab(hosts, rate) as lab:
        for series in track(series_by_name):
            limit = _HANGS_AFTER if series.endure else TIME_LIMIT
            try:
                yield timings_of(series, lab, limit)
            except TransportTimeout:
                if not series.endure:
                    raise
                # A hang of the stress test is a result: none of its runs counts as ended.
                name = f"{_LOW_RANK}, {series.endure[_LOW_RANK]} runs"
                yield [Timing(name, series.n, hosts, 1, limit, ended=0)]


def _local_series(opts: BenchmarkOptions) -> dict[str, tuple[int, Series]]:
    """Return the shared-memory jobs by title, each as (ranks, series)."""
    sizes = opts.numbers("n", 8)
    ranks = opts.number("ranks", 2)
    medium_series = _series(opts, min([MEDIUM, *sizes]))
    jobs = [(ranks, _series(opts, size)) for size in sizes or (_LOCAL_N,)]
    jobs.append((ranks, _small(opts)))
    # These jobs show how the bytes grow with the number of ranks.
    jobs += [(count, medium_series) for count in opts.numbers("p", 2)]
    return {f"local: {series.n} elements, {count} ranks": (count, series) for count, series in jobs}
