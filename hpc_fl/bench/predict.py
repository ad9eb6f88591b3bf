"""``hpc-fl bench predict``: the error of the cost model, fitted on 2 and 3 hosts and tested on 4 to 8.

Runs on the virtual cluster (needs root and iproute2), where the network is the bottleneck. The hosts share
this machine's cores, which the model counts as crowding. No tested rate, size or host count is in the fit.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from statistics import median, quantiles
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives.ranks import Series, Timing, measure_all
from hpc_fl.bench.processes import run_worker, worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.cluster.prediction.machine import Machine, average_machines
from hpc_fl.cluster.prediction.probe import measure_machine
from hpc_fl.collectives.cluster_model import ClusterModel
from hpc_fl.collectives.cost import handshake_seconds
from hpc_fl.collectives.formulas import work_of
from hpc_fl.collectives.messages import Link
from hpc_fl.comm.runtime import available_cores
from hpc_fl.compression import BF16, QSGD, Codec, Identity, OneBit, TopK
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

_FITTED: Final = (2, 3)
_FITTED_RATE: Final = "50mbit"
NETWORK: Final[Mapping[str, Any]] = {"mtu": 1500, "queue": 0.2}
"""Link settings typical of the Internet's edge.

With jumbo frames and a switch's short queues, concurrent senders lose packets, which the model ignores.
"""
_POINTS: Final[Mapping[str, tuple[Codec, tuple[int, int]]]] = {
    "ring": (Identity(), (60_000, 150_000)),
    "bf16": (BF16(), (120_000, 300_000)),
    "qsgd 4 bit": (QSGD(width=4), (300_000, 800_000)),
    "onebit": (OneBit(), (1_000_000, 2_500_000)),
    "topk 1%": (TopK(ratio=0.01), (500_000, 1_500_000)),
}
"""The codec of each scheme of ``bench collectives``, and sizes at which a call takes tenths of a second."""
_MEDIAN_TARGET, _P90_TARGET = 10.0, 25.0
"""The targets for the median and the 90th percentile of the error, in per cent."""
_TIME_LIMIT: Final = 300.0


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Fit the cost model, then yield measured and predicted times, and finally the error statistics."""
    opts = BenchmarkOptions("predict", options)
    points = _parse_points(opts["points"])
    if reason := netns.unavailable_reason(_FITTED_RATE):
        raise ConfigError(reason)
    times = opts.number("times")
    errors = list[float]()

    # Fit on small clusters, and then predict the others.
    machine = average_machines(
        [_fit(hosts) for hosts in track({f"fit on {hosts} hosts": hosts for hosts in _FITTED})]
    )
    for hosts, rate in track({f"{hosts} hosts at {rate}": (hosts, rate) for hosts, rate in points}):
        records = list(_measure_and_predict(machine, hosts, rate, times))
        # The ratio is measured / predicted, so this is |predicted - measured| / measured.
        errors += (100 * abs(1 / record.ratio - 1) for record in records if record.ratio)
        yield records

    fields = {"n": len(errors), "ranks": max(hosts for hosts, _ in points)}
    yield [
        Record.at_most("median error of the prediction", median(errors), _MEDIAN_TARGET, "%", **fields),
        Record.at_most(
            "90th percentile of the error", quantiles(errors, n=10)[-1], _P90_TARGET, "%", **fields
        ),
    ]


def _parse_points(text: str) -> list[tuple[int, str]]:
    """Parse ``HOSTS:RATE,...`` into pairs, or raise :class:`ConfigError`."""
    points = [word.partition(":") for word in text.split(",") if word]
    if not points or any(not hosts.isdecimal() or int(hosts) < 2 for hosts, _, _ in points):
        raise ConfigError(f"points: got {text!r}, expected hosts and rates as in 4:20mbit,6:15mbit")
    for _, _, rate in points:
        if netns.bits_per_second(rate) is None:
            raise ConfigError(f"points: got rate {rate!r}, expected one that limits the links")
    return [(int(hosts), rate) for hosts, _, rate in points]


def _fit(hosts: int) -> Machine:
    with NetLab(hosts, _FITTED_RATE, **NETWORK) as lab:
        return Machine.model_validate(run_worker(measure, where=lab, timeout=_TIME_LIMIT))


def _measure_and_predict(machine: Machine, hosts: int, rate: str, times: int) -> Iterator[Record]:
    """Time each scheme on ``hosts`` hosts, with the cost model's prediction as the baseline."""
    points = [(name, n) for name, (_, sizes) in _POINTS.items() for n in sizes]
    series = [Series(n, (name,), times=times, warmup=2, statistic="least") for name, n in points]
    with NetLab(hosts, rate, **NETWORK) as lab:
        timings = run_worker(measure_all, *map(asdict, series), where=lab, timeout=_TIME_LIMIT)

    world = _world(machine, hosts, rate)
    for timing in (Timing(**timing_fields) for timing_fields in timings):
        codec = _POINTS[timing.name][0]
        predicted = handshake_seconds(world) + world.seconds(work_of(world, codec, timing.n))
        case = f"{timing.name}, {timing.n} elements at {rate}"
        fields = {"n": timing.n, "ranks": hosts, "bytes": timing.bytes}
        yield Record.of(case, timing.seconds, "predicted", predicted, None, **fields)


def _world(machine: Machine, hosts: int, rate: str) -> ClusterModel:
    """Return the fitted cost model with its bandwidth scaled to links of ``rate``."""
    # Both rates have been checked to limit the links, so neither is None.
    rate_ratio = (netns.bits_per_second(rate) or 0) / (netns.bits_per_second(_FITTED_RATE) or 1)
    link = Link(machine.between.latency.value, machine.between.bandwidth.value * rate_ratio)
    kernels = {name: speed.kernel for name, speed in machine.kernels.items()}
    return ClusterModel(hosts, link, kernels, crowding=max(1.0, hosts / available_cores()))


def measure() -> dict[str, Any]:
    """Probe the virtual cluster and return the :class:`Machine` as a dict. Every rank must call this."""
    with worker() as (transport, _):
        machine = measure_machine(transport, crowding=max(1.0, transport.size / available_cores()))
        return machine.model_dump(mode="json")
