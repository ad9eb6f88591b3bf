"""The network time of each scheme in SimGrid, against the prediction of ``hpc-fl predict``.

Casanova, Giersch, Legrand, Quinson, Suter: Versatile, Scalable, and Accurate Simulation of Distributed
Applications and Platforms, JPDC 2014.
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import TIME_LIMIT, run_command
from hpc_fl.bench.record import Record
from hpc_fl.bench.scaling.schemes import GOSSIP, PER_NODE, SCHEMES, buffer_size, rank_counts, record_exchange
from hpc_fl.bench.scaling.trace import Trace
from hpc_fl.cluster.prediction.forecast import rounds
from hpc_fl.cluster.prediction.gossip import Gossip
from hpc_fl.cluster.prediction.job import Workload
from hpc_fl.cluster.prediction.machine import ASSUMED, Estimate, LinkSpeed, Machine
from hpc_fl.collectives.messages import Link
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError
from hpc_fl.gossip.topology import Schedule, ring
from hpc_fl.training.cohort import FixedCohort

NETWORK: Final = "network time"
_TOLERANCE: Final = 0.2
_FREE: Final = 1e15
"""The bytes per second inside a node, so that only the network takes time."""
_SETTINGS: Final = {
    "smpi/allgather": "bruck",
    "smpi/alltoall": "basic_linear",
    "smpi/allreduce": "rdb",
    "smpi/bcast": "binomial_tree",
    # The default model scales each link by factors that were fitted to one TCP cluster.
    "network/model": "CM02",
    "network/crosstraffic": 0,
    "network/TCP-gamma": 0,
    # SimGrid searches a list of all detached sends whenever one ends, which is quadratic in an all-to-all.
    "smpi/send-is-detached-thresh": 0,
    "smpi/simulate-computation": "no",
    "smpi/privatization": "no",
    "contexts/stack-size": 256,
}
_PLATFORM: Final = """<?xml version="1.0"?>
<!DOCTYPE platform SYSTEM "https://simgrid.org/simgrid.dtd">
<platform version="4.1">
<cluster id="cluster" prefix="n" suffix="" radical="0-{last}" speed="1Gf" core="{cores}" bw="{bandwidth}Bps"
 lat="{latency}s" sharing_policy="SPLITDUPLEX" loopback_bw="{free}Bps" loopback_lat="0s"/>
</platform>
"""


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Yield the predicted and the simulated seconds of each scheme and job size."""
    if not (shutil.which("smpicc") and shutil.which("smpirun")):
        raise ConfigError("case=replay needs SimGrid: apt-get install libsimgrid-dev, or leave the case out")
    counts = rank_counts(opts)
    n = buffer_size(opts)
    if min(counts) <= PER_NODE:
        raise ConfigError(f"ranks: got {min(counts)}, expected at least two nodes of {PER_NODE} ranks")

    machine = ASSUMED.with_link(opts.number("gbit"), opts.number("latency_us", 0))
    free = LinkSpeed(latency=Estimate.of(0.0, "given"), bandwidth=Estimate.of(_FREE, "given"))
    machine = machine.model_copy(update={"within": free})
    points = {
        f"{name}, {ranks} ranks": (name, ranks) for name in opts.names("schemes", SCHEMES) for ranks in counts
    }
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "replay")
        run_command(["smpicc", "-O1", str(Path(__file__).with_suffix(".c")), "-o", str(program)], TIME_LIMIT)
        for name, ranks in track(points):
            simulated = simulate(program, record_exchange(name, ranks, n), machine.between.link)
            predicted = _predict(machine, name, ranks, n)
            fields = {"n": n, "ranks": ranks, "holds": abs(predicted / simulated - 1) <= _TOLERANCE}
            title = f"{name}: {NETWORK}; predicted"
            yield [Record.of(title, predicted, "SimGrid", simulated, 1 + _TOLERANCE, **fields)]


def simulate(program: Path, trace: Trace, link: Link) -> float:
    """Return the seconds of ``trace`` on nodes that each have one ``link`` to a switch without a limit."""
    calls, hosts, platform = (program.with_name(name) for name in ("trace.txt", "hosts.txt", "platform.xml"))
    # replay.c reads a line for each call: its fields, and whether its group's ranks exchange in pairs.
    in_pairs = {group: int(trace.swaps_in_pairs(group)) for group in {event.group for event in trace.events}}
    lines = (" ".join(map(str, (*event, in_pairs[event.group]))) for event in trace.events)
    calls.write_text("\n".join(lines))
    hosts.write_text("".join(f"n{rank // trace.per_node}\n" for rank in range(trace.ranks)))
    # A message passes the sender's link and the receiver's.
    speeds = {"bandwidth": link.bandwidth, "latency": link.latency / 2, "free": _FREE}
    platform.write_text(
        _PLATFORM.format(last=trace.ranks // trace.per_node - 1, cores=trace.per_node, **speeds)
    )

    command = ["smpirun", "-np", trace.ranks, "-platform", platform, "-hostfile", hosts]
    command += [*(f"--cfg={key}:{value}" for key, value in _SETTINGS.items()), program, calls, trace.per_node]
    return float(run_command(list(map(str, command)), TIME_LIMIT))


def _predict(machine: Machine, name: str, ranks: int, n: int) -> float:
    codec, levels = SCHEMES[name]
    everybody = FixedCohort([range(ranks)])
    sizes = np.ones(ranks, np.int64)
    gossip = Gossip(Schedule(ring(ranks)), sizes, everybody) if name == GOSSIP else None
    job = Workload(n, ranks, codec=codec, gossip=gossip, levels=levels)
    return next(rounds(machine, job, ranks, ranks // PER_NODE)).exchange
