"""``benchmarks.faults``: elastic training on the virtual cluster, under a seeded schedule of faults.

The virtual cluster, or lab, is a set of network namespaces on this machine. Each case runs in a process of
its own there, which forks the coordinator and the workers. A commit is the completion of a round by a rank.
The method is described in benchmarks/reports/faults.md.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.faults import campaign, overhead, recovery, torchft_baseline, torchrun_baseline
from benchmarks.faults.schedule import KINDS
from benchmarks.faults.workloads import HOSTS, STORE_HOST, WORKLOADS
from benchmarks.netlab.workers import run_on_host
from hpc_fl.bench.processes import TIME_LIMIT
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.errors import ConfigError

_MOST_PER_FAULT: Final = 30
"""A fault takes at most this many times the silence limit, unless the run hangs."""


@dataclass(frozen=True)
class _Plan:
    """The parsed options; see the catalog. Times are in seconds."""

    workloads: tuple[str, ...]
    kinds: tuple[str, ...]
    faults: int
    seed: int
    silence: float
    times: int
    calm: int
    turns: int
    rate: str
    torchft: Path

    def call(self, work: Callable[..., object], *arguments: object, python: str = sys.executable) -> Any:
        """Return the result of ``work(lab's name, *arguments)`` on a new lab."""
        limit = TIME_LIMIT + _MOST_PER_FAULT * self.silence * self.faults
        # The workers' hosts are followed by one for the coordinator, on which ``work`` runs.
        with NetLab(STORE_HOST, self.rate, ttl=2 * limit) as lab:
            return run_on_host(
                work, lab.layout.name, *arguments, lab=lab, host=STORE_HOST, timeout=limit, python=python
            )


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each selected case."""
    opts = BenchmarkOptions("faults", options, torchft=str(Path(sys.prefix, "torchft")))
    plan = _Plan(
        workloads=opts.names("workload", WORKLOADS),
        kinds=opts.names("kind", KINDS),
        faults=opts.number("faults"),
        seed=opts.number("seed", 0),
        silence=opts.number("silence", 200) / 1000,
        times=opts.number("times"),
        calm=opts.number("calm"),
        turns=opts.number("turns"),
        rate=opts["rate"],
        torchft=Path(opts["torchft"]),
    )
    if not plan.workloads or not plan.kinds:
        raise ConfigError("bench faults: workload and kind each need at least one value")
    for case in opts.names("case", _CASES):
        yield from _CASES[case](plan)


def _schedule(plan: _Plan) -> Iterator[list[Record]]:
    injected = Counter[str]()
    seconds = 0.0
    per_workload = ceil_div(plan.faults, len(plan.workloads))
    for workload in track({name: name for name in plan.workloads}):
        result = plan.call(campaign.run_schedule, workload, plan.kinds, per_workload, plan.seed, plan.silence)
        if result["failure"]:
            say(f"{workload}: {result['failure']}")
        injected.update(result["injected"])
        seconds += result["seconds"]
        yield [Record(**record) for record in result["records"]]

    say(f"injected in {seconds:.0f} s: {', '.join(f'{injected[kind]} {kind}' for kind in plan.kinds)}")
    yield [Record.at_least("faults injected", injected.total(), plan.faults, "", ranks=HOSTS)]


def _fallback(plan: _Plan) -> Iterator[list[Record]]:
    yield [Record(**record) for record in plan.call(campaign.run_fallback, plan.silence)]


def _recovery(plan: _Plan) -> Iterator[list[Record]]:
    seconds = plan.call(recovery.time_recoveries, plan.times, plan.seed, plan.silence)
    # For each kind of recovery: the record's title, and the most seconds that are allowed.
    targets = {
        "kill": ("kill to next commit", 1.0),
        "freeze": ("freeze to next commit", plan.silence + 1.0),
        "spare": ("kill to a warm spare's commit", 2.0),
    }
    yield [
        Record.at_most(f"{case}, worst of {plan.times}", max(seconds[key]), allowed, "s", ranks=HOSTS)
        for key, (case, allowed) in targets.items()
    ]

    lost = median(seconds["lost"])
    case = "lost per kill"
    yield [_against_torchft(plan, case, lost)]
    for forked, name in ((False, "torchrun restart"), (True, "torchrun restart by fork")):
        torchrun_lost = median(plan.call(torchrun_baseline.lost_per_kill, forked, plan.times, plan.seed))
        yield [Record.of(case, lost, name, torchrun_lost, 0.1, ranks=HOSTS)]


def _against_torchft(plan: _Plan, case: str, lost: float) -> Record:
    """Compare with the stable timeout at which torchft loses least, which is usually the shortest."""
    python = plan.torchft / "bin" / "python"
    if not python.exists():
        missing = "torchft is not installed: bash scripts/install_torchft.sh"
        # A record with the measured time, but without a baseline's time, a ratio or a verdict.
        return Record(case, 0, HOSTS, 1, lost, missing, None, None, 0, 1.0, None)

    by_timeout = plan.call(torchft_baseline.search, plan.times, plan.calm, plan.seed, python=str(python))
    medians = {timeout: median(seconds) for timeout, seconds in by_timeout.items()}
    say("torchft lost, by stable timeout: " + ", ".join(f"{key} s: {s:.3f} s" for key, s in medians.items()))
    best = min(medians, key=medians.__getitem__)
    return Record.of(case, lost, f"torchft, timeout {best} s", medians[best], 1.0, ranks=HOSTS)


def _overhead(plan: _Plan) -> Iterator[list[Record]]:
    for strategy, target in (("fedavg", 1.03), ("scaffold", None)):
        measured = plan.call(overhead.time_rounds, strategy, plan.turns)
        case = f"{strategy} round, {measured['replication'] / 1e6:.1f} MB replicated"
        fields = {"ranks": HOSTS, "bytes": measured["replication"]}
        yield [Record.of(case, measured["elastic"], "without --elastic", measured["plain"], target, **fields)]


_CASES: Final[Mapping[str, Callable[[_Plan], Iterator[list[Record]]]]] = {
    "schedule": _schedule,
    "fallback": _fallback,
    "recovery": _recovery,
    "overhead": _overhead,
}
