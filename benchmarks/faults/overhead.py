"""Times long rounds with and without ``--elastic``, both over the torch transport.

A machine's speed drifts by more than the cost that is measured. The two runs therefore take turns round by
round: the processes of one are suspended while the other trains.
"""

import math
import signal
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

from torch._C._distributed_c10d import FileStore

from benchmarks.faults.elastic_run import ElasticRun, exit_code, warm_up
from benchmarks.faults.forks import Forks, Process
from benchmarks.faults.timeline import LIMIT
from benchmarks.faults.workloads import ENDLESS, HOSTS, long_rounds
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.runtime import keep_freed_memory
from hpc_fl.comm.torch.transport import connect
from hpc_fl.config import Config, make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session.entry import train

_ROUNDS: Final = 5
"""The timed rounds of each run. Two earlier ones are a warm-up."""
_TRIAL_STEPS: Final = 8
_WANTED_SECONDS: Final = 1.1


def time_rounds(lab_name: str, strategy: str, turns: int) -> dict[str, float]:
    """Time ``turns`` pairs of runs, with enough local steps for rounds of a second.

    Returns:
        The mean seconds of an ``elastic`` and of a ``plain`` round, and the most bytes of ``replication``
        that a rank sent in a round.
    """
    lab = NetLab.attach(lab_name)
    steps = _TRIAL_STEPS
    with tempfile.TemporaryDirectory() as name:
        warm_up(long_rounds(strategy, 1, 1), Path(name))
    # Raise the steps until a round is long enough. Aiming 10% higher saves further trials.
    while (seconds := _time_pair(lab, strategy, steps, 1)["plain"]) < _WANTED_SECONDS:
        steps = math.ceil(1.1 * steps * _WANTED_SECONDS / seconds)

    pairs = [_time_pair(lab, strategy, steps, _ROUNDS) for _ in range(turns)]
    means = {key: fmean(pair[key] for pair in pairs) for key in ("elastic", "plain")}
    return means | {"replication": max(pair["replication"] for pair in pairs)}


@dataclass(frozen=True)
class _Side:
    """One of the two runs."""

    forks: Forks
    processes: Sequence[Process]
    metrics: Path

    def time_round(self) -> float:
        """Let the run continue until its next record, suspend it, and return the seconds in between."""
        size = self._size()
        began = time.monotonic()
        for process in self.processes:
            process.send(signal.SIGCONT)
        if not self.forks.wait(lambda: self._size() > size, LIMIT):
            raise self.forks.stalled(f"{self.metrics} got no record within {LIMIT:g} s")
        for process in self.processes:
            process.send(signal.SIGSTOP)
        return time.monotonic() - began

    def _size(self) -> int:
        return self.metrics.stat().st_size if self.metrics.exists() else 0


def _time_pair(lab: NetLab, strategy: str, steps: int, rounds: int) -> dict[str, float]:
    """Time one elastic and one plain run in alternate rounds. The result is as for :func:`time_rounds`."""
    config = make_config(long_rounds(strategy, steps, ENDLESS))
    with (
        tempfile.TemporaryDirectory() as name,
        ElasticRun(lab, config, Path(name, "elastic"), Path(name)) as run,
    ):
        # Each run trains its first round alone, and is left suspended.
        run.start()
        elastic = _Side(run.forks, [*run.workers.values(), run.coordinator], RunDir(run.folder).metrics)
        elastic.time_round()

        ranks = [
            run.forks.start(rank + 1, partial(_plain_rank, config, Path(name), rank)) for rank in range(HOSTS)
        ]
        plain = _Side(run.forks, ranks, RunDir(Path(name, "plain")).metrics)
        plain.time_round()

        # The first pair of rounds is still part of the warm-up.
        _, *seconds = [(elastic.time_round(), plain.time_round()) for _ in range(1 + rounds)]
        replication = max(read_jsonl(elastic.metrics)[-1]["bytes_sent"]["replication"])

    elastic_seconds, plain_seconds = map(fmean, zip(*seconds, strict=True))
    return {"elastic": elastic_seconds, "plain": plain_seconds, "replication": replication}


def _plain_rank(config: Config, folder: Path, rank: int) -> int:
    keep_freed_memory()  # as every launched rank does
    transport = connect(FileStore(str(folder / "store"), HOSTS), rank, HOSTS)
    return exit_code(partial(train, config, transport=transport, run_dir=folder / "plain"))
