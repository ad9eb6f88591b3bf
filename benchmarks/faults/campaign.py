"""Runs a workload through a schedule of faults, and checks the outcome.

The functions of this module run on a host of the lab, in a PID namespace of their own.
"""

import signal
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from operator import le
from pathlib import Path
from typing import Any, Final

from benchmarks.faults import checks
from benchmarks.faults.elastic_run import ElasticRun, warm_up
from benchmarks.faults.forks import StalledError, Usage
from benchmarks.faults.injection import Injector
from benchmarks.faults.recompute import recompute, segments_of
from benchmarks.faults.schedule import ENDS_THE_RUN, Fault, draw_schedule
from benchmarks.faults.workloads import CHECKPOINT_EVERY, HOSTS, checked_run, merged
from benchmarks.netlab.faults import Links, SmallDisk, small_disk
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.engine.rundir import RunDir

_DISK_BYTES: Final = 64 << 20
_LINGER: Final = 30.0
"""The seconds for which a process may keep the resources of an ended generation."""
_WAIT: Final = 100.0
"""The value of ``elastic.wait``. Every fault is undone long before."""


def run_schedule(
    lab_name: str, workload: str, kinds: Sequence[str], count: int, seed: int, silence: float
) -> dict[str, Any]:
    """Inject ``count`` faults into a workload.

    Returns:
        The ``records`` of the checks as dictionaries, the number of faults ``injected`` by kind, the
        ``seconds`` that they took, and the ``failure`` that ended the schedule early, or "".
    """
    lab = NetLab.attach(lab_name)
    failure = ""
    schedule = draw_schedule(f"{seed} {workload}", count, kinds)
    # Two neighbours can be lost at once, so one replica would not always be enough to recover from memory.
    with _launched(lab, workload, silence, replicas=2) as (run, disk):
        injector = Injector(run, Links(lab), disk)
        began = time.monotonic()
        try:
            # Growth of resources can be measured only while the processes live, so these faults come first.
            survivable = [fault for fault in schedule if fault.kind not in ENDS_THE_RUN]
            grown = _growth_during(survivable, injector, run)
            for fault in schedule:
                if fault.kind in ENDS_THE_RUN:
                    injector.inject(fault)
            run.stop()
        except StalledError as error:
            failure = str(error)
        seconds = time.monotonic() - began

        total = injector.injected.total()
        records = [_none(f"{workload}: hangs or exits in {total} faults", bool(failure), "")]
        if not failure:
            records.append(_none(f"{workload}: lost or repeated", len(checks.repeated_rounds(run.commits))))
            records += _outcome(workload, run)
            for who, usage in grown.items():
                title = f"{workload}: growth of {who}"
                units = ("fds", "threads", "MB")
                for growth, allowed, unit in zip(usage, checks.ALLOWED_GROWTH, units, strict=True):
                    records.append(Record.at_most(title, growth, allowed, unit, ranks=HOSTS))

    summary = {"injected": dict(injector.injected), "seconds": seconds, "failure": failure}
    return summary | {"records": list(map(asdict, records))}


def run_fallback(lab_name: str, silence: float) -> list[dict[str, Any]]:
    """Kill a rank together with the only holder of its replica, and return the checks' records."""
    case = "rank and replica lost"
    with _launched(NetLab.attach(lab_name), "scaffold", silence, replicas=1) as (run, _):
        # Wait until halfway between two checkpoints, so that there is one to read and rounds are lost.
        middle = CHECKPOINT_EVERY // 2
        run.next_commit(
            lambda commit: commit.round > middle and commit.round % CHECKPOINT_EVERY == middle, "a checkpoint"
        )

        # Ranks 1 and 2 are neighbours, so one of them holds the other's only replica.
        victims = run.by_rank()[1:3]
        for victim in victims:
            victim.send(signal.SIGSTOP)  # Neither may hand its state on while the other is being killed.
        for victim in victims:
            run.kill(victim)
        run.commit_without(victims)
        run.settle()
        run.stop()

        recorded = read_jsonl(RunDir(run.folder).metrics)
        recoveries = [record["recovery"] for record in recorded if "recovery" in record]
        from_disk = [recovery["lost_rounds"] for recovery in recoveries if recovery["source"] == "disk"]
        repeated = len(checks.repeated_rounds(run.commits))
        records = [
            Record.at_least(f"{case}: recoveries from disk", len(from_disk), 1, "", ranks=HOSTS),
            Record.at_most(f"{case}: repeated", repeated, CHECKPOINT_EVERY, "rounds", ranks=HOSTS),
            _none(f"{case}: repeated but not reported", max(0, repeated - sum(from_disk))),
            *_outcome(case, run),
        ]
    return list(map(asdict, records))


@contextmanager
def _launched(
    lab: NetLab, workload: str, silence: float, *, replicas: int
) -> Iterator[tuple[ElasticRun, SmallDisk]]:
    """Yield a run of a workload that has begun to train, and the disk of its folder."""
    settings = checked_run(workload)
    elastic = {"silence": silence, "round_timeout": 4 * silence, "wait": _WAIT, "replicas": replicas}
    config = make_config(merged(settings, {"elastic": elastic}))
    with tempfile.TemporaryDirectory() as name, small_disk(Path(name, "disk"), _DISK_BYTES) as disk:
        warm_up(settings, Path(name, "warm-up"))
        with ElasticRun(lab, config, disk.path / "run", Path(name), checked=True) as run:
            run.launch()
            yield run, disk


def _outcome(case: str, run: ElasticRun) -> list[Record]:
    """Check a run that has stopped."""
    commits = run.commits
    recorded = read_jsonl(RunDir(run.folder).metrics)
    # A segment is a stretch of rounds with the same workers. The run is recomputed without any fault.
    segments = segments_of(commits, recorded)
    error = checks.model_error(commits, recompute(run.config, segments))

    compared = f"{case}: error in {len(recorded)} rounds, of a step"
    records = [
        Record.at_most(compared, 1e6 * error, 1e6 * checks.TOLERANCE, "ppm", ranks=HOSTS),
        _none(f"{case}: ranks disagree", len(checks.disagreements(commits))),
        _none(f"{case}: wrong in metrics.jsonl", len(checks.misrecorded_rounds(commits, recorded))),
        _none(f"{case}: minorities that committed", len(checks.minority_generations(commits)), ""),
        _none(f"{case}: orphan processes", len(run.forks.orphans()), ""),
    ]
    if run.config.exchange.codec.name != "identity":
        needless = checks.needless_drops(segments, recorded)
        records.append(_none(f"{case}: residuals dropped needlessly", len(needless)))
    if run.config.elastic.residuals == "replicate":
        dropped = sum(len(segment.dropped) for segment in segments)
        records.append(_none(f"{case}: dropped residuals", dropped, ""))
    return records


def _growth_during(faults: Sequence[Fault], injector: Injector, run: ElasticRun) -> dict[str, Usage]:
    """Inject faults that the run survives, and return the growth of its long-lived processes."""
    processes = {"a worker": injector.veteran, "the coordinator": run.coordinator}
    samples = {who: [process.usage()] for who, process in processes.items()}
    for fault in faults:
        injector.inject(fault)
        for who, process in processes.items():
            samples[who].append(process.usage())

    def grown() -> dict[str, Usage]:
        return {who: checks.growth([*samples[who], process.usage()]) for who, process in processes.items()}

    # An attempt to connect to a lost worker keeps its thread and sockets until its own timeout.
    run.forks.wait(
        lambda: all(all(map(le, usage, checks.ALLOWED_GROWTH)) for usage in grown().values()), _LINGER
    )
    return grown()


def _none(case: str, count: int, unit: str = "rounds") -> Record:
    """Return the record of a count that must be 0."""
    return Record(case, 0, HOSTS, 1, int(count), "allowed", 0, None, 0, None, not count, unit)
