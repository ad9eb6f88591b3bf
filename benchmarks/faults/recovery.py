"""Times the recovery from a kill and from a freeze, and the entry of a warm spare."""

import random
import signal
import tempfile
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.faults.elastic_run import ElasticRun, warm_up
from benchmarks.faults.forks import Process
from benchmarks.faults.timeline import time_lost
from benchmarks.faults.workloads import merged, timed_run
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.config import make_config

_WARM: Final = 1.0
"""The seconds that a spare gets to be admitted."""


def time_recoveries(lab_name: str, times: int, seed: int, silence: float) -> dict[str, list[float]]:
    """Inject each fault ``times`` times into a random rank.

    Returns:
        The seconds from a ``kill`` and from a ``freeze`` to the next commit, from a kill to the first commit
        of a ``spare``, and those that each kill has ``lost``.
    """
    rng = random.Random(seed)
    seconds = defaultdict[str, list[float]](list)
    config = make_config(merged(timed_run(), {"elastic": {"silence": silence}}))
    with tempfile.TemporaryDirectory() as name:
        warm_up(timed_run(), Path(name, "warm-up"))
        with ElasticRun(NetLab.attach(lab_name), config, Path(name, "run"), Path(name)) as run:
            run.launch()
            for _ in range(times):
                # One kill gives two measurements: the time to the next commit, and the time that is lost.
                strike = partial(_time_kill, run, rng.choice(run.by_rank()), seconds["kill"])
                seconds["lost"].append(time_lost(run.forks, run.timeline, strike, rng.random()))
                run.settle()
                seconds["freeze"].append(_time_freeze(run, rng.choice(run.by_rank())))
                run.settle()
                seconds["spare"].append(_time_spare(run, rng.choice(run.by_rank())))
                run.settle()
            run.stop()
    return seconds


def _time_kill(run: ElasticRun, victim: Process, seconds: list[float]) -> None:
    began = time.monotonic()
    run.kill(victim)
    seconds.append(run.commit_without([victim]).time - began)


def _time_freeze(run: ElasticRun, victim: Process) -> float:
    began = time.monotonic()
    victim.send(signal.SIGSTOP)
    seconds = run.commit_without([victim]).time - began
    victim.send(signal.SIGCONT)
    return seconds


def _time_spare(run: ElasticRun, victim: Process) -> float:
    """Start a spare, kill ``victim``, and return the seconds from the kill to the spare's first commit."""
    spare = run.join(victim.host, spare=True)
    known = set(map(run.name, run.by_rank()))
    run.forks.pause(_WARM)
    began = time.monotonic()
    run.kill(victim)
    run.workers[spare.host] = spare
    return run.next_commit(lambda commit: commit.worker not in known, "a commit of the spare").time - began
