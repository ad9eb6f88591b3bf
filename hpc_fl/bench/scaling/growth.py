"""How the time of an exchange grows with the number of ranks, where the network is the limit."""

from collections.abc import Iterator
from typing import Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives.cases import CASES as SCHEMES
from hpc_fl.bench.collectives.ranks import Series, Timing, timings_of
from hpc_fl.bench.predict import NETWORK
from hpc_fl.bench.record import Record
from hpc_fl.errors import ConfigError
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.telemetry.track import track

_OFF: Final = 15.0
_WARMUP: Final = 2


def run(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """Seconds over those of the fewest hosts, beside the same of the bytes by the scheme's formula."""
    if reason := netns.why_not(got["rate"]):
        raise ConfigError(f"case=growth: no virtual cluster: {reason}; leave the case out")
    schemes = got.names("schemes", {name: case for name, case in SCHEMES.items() if case.formula})
    n, times = got.number("n", 8), got.number("times")
    several = [
        Series(_as_many_bytes(name, n), [name], times=times, warmup=_WARMUP, statistic="least")
        for name in schemes
    ]
    found: dict[str, list[Timing]] = {}
    for hosts in track({f"{hosts} hosts": hosts for hosts in sorted(got.numbers("hosts", 2))}):
        with NetLab(hosts, got["rate"], **NETWORK) as lab:
            for series in several:
                for timing in timings_of(series, lab):
                    found.setdefault(timing.name, []).append(timing)
    for first, *others in found.values():
        yield [_record(first, timing) for timing in others]


def _as_many_bytes(scheme: str, n: int) -> int:
    """The elements for which the scheme sends what a dense exchange sends for n: short messages would take as
    long as the ranks need to wake up, on cores that they share.
    """
    return round(n * _bytes("dense", n, 2) / _bytes(scheme, n, 2))


def _bytes(scheme: str, n: int, ranks: int) -> float:
    formula = SCHEMES[scheme].formula
    assert formula is not None
    return formula(n, ranks)


def _record(first: Timing, timing: Timing) -> Record:
    """How far the growth of the time is from that of the formula."""
    promised = _bytes(timing.name, timing.n, timing.ranks) / _bytes(first.name, first.n, first.ranks)
    off = 100 * abs(timing.seconds / first.seconds / promised - 1)
    title = (
        f"{timing.name}, {first.ranks} to {timing.ranks} ranks: growth beside the formula's {promised:.3f}x"
    )
    return Record.at_most(title, off, _OFF, "%", n=timing.n, ranks=timing.ranks, bytes=timing.bytes)
