"""Growth of an exchange's time with the number of ranks, when the network is the bottleneck."""

from collections.abc import Iterator
from typing import Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives.cases import CASES as SCHEMES
from hpc_fl.bench.collectives.ranks import Series, Timing, timings_of
from hpc_fl.bench.predict import NETWORK
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

_TARGET_PERCENT: Final = 15.0
_WARMUP: Final = 2


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Yield how far each scheme's growth in time with the host count is from its growth in bytes."""
    if reason := netns.unavailable_reason(opts["rate"]):
        raise ConfigError(f"case=growth: no virtual cluster: {reason}; leave the case out")
    schemes = opts.names("schemes", {name: case for name, case in SCHEMES.items() if case.formula})
    n = opts.number("n", 8)
    times = opts.number("times")
    all_series = [
        Series(_elements_for_equal_bytes(name, n), [name], times=times, warmup=_WARMUP, statistic="least")
        for name in schemes
    ]
    results: dict[str, list[Timing]] = {}
    for hosts in track({f"{hosts} hosts": hosts for hosts in sorted(opts.numbers("hosts", 2))}):
        with NetLab(hosts, opts["rate"], **NETWORK) as lab:
            for series in all_series:
                for timing in timings_of(series, lab):
                    results.setdefault(timing.name, []).append(timing)
    for first, *others in results.values():
        yield [_record(first, timing) for timing in others]


def _elements_for_equal_bytes(scheme: str, n: int) -> int:
    """Return the size at which ``scheme`` sends as many bytes as a dense exchange of ``n`` elements.

    Shorter messages would only measure how long the ranks take to wake up on shared cores.
    """
    return round(n * _bytes("dense", n, 2) / _bytes(scheme, n, 2))


def _bytes(scheme: str, n: int, ranks: int) -> float:
    formula = SCHEMES[scheme].formula
    assert formula is not None
    return formula(n, ranks)


def _record(first: Timing, timing: Timing) -> Record:
    """Build the record of the relative error between the growth in time and the formula's growth in bytes."""
    expected = _bytes(timing.name, timing.n, timing.ranks) / _bytes(first.name, first.n, first.ranks)
    error = 100 * abs(timing.seconds / first.seconds / expected - 1)
    title = (
        f"{timing.name}, {first.ranks} to {timing.ranks} ranks: growth against the formula's {expected:.3f}x"
    )
    return Record.at_most(
        title, error, _TARGET_PERCENT, "%", n=timing.n, ranks=timing.ranks, bytes=timing.bytes
    )
