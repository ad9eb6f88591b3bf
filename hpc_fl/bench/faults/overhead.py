"""Times long rounds with and without ``--elastic``, both over the torch transport."""

import math
import tempfile
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

from torch._C._distributed_c10d import FileStore

from hpc_fl.bench.faults.elastic_run import ElasticRun, exit_code, warm_up
from hpc_fl.bench.faults.forks import Forks
from hpc_fl.bench.faults.timeline import LIMIT
from hpc_fl.bench.faults.workloads import HOSTS, long_rounds, merged
from hpc_fl.bench.record import interleave
from hpc_fl.comm.runtime import keep_freed_memory
from hpc_fl.comm.torch.transport import connect
from hpc_fl.config import make_config
from hpc_fl.netlab.lab import NetLab
from hpc_fl.rundir import RunDir
from hpc_fl.session.entry import train
from hpc_fl.telemetry.jsonl import read_jsonl

_ROUNDS: Final = 5
"""The rounds of each run. The first is a warm-up and the last is evaluated, so neither is timed."""
_TRIAL_STEPS: Final = 8
_WANTED_SECONDS: Final = 1.1

Records = list[dict[str, Any]]


def time_rounds(lab_name: str, strategy: str, turns: int) -> dict[str, float]:
    """Alternate ``turns`` short runs of each kind, with enough local steps for rounds of a second.

    Returns:
        The median seconds of an ``elastic`` and of a ``plain`` round, and the most bytes of ``replication``
        that a rank sent in a round.
    """
    lab, steps, replication = NetLab.attach(lab_name), _TRIAL_STEPS, [0]
    with tempfile.TemporaryDirectory() as name:
        warm_up(long_rounds(strategy, 1, 1), Path(name))
    while (seconds := _round_seconds(_plain(lab, long_rounds(strategy, steps, _ROUNDS)))) < _WANTED_SECONDS:
        steps = math.ceil(1.1 * steps * _WANTED_SECONDS / seconds)
    settings = long_rounds(strategy, steps, _ROUNDS)

    def elastic() -> float:
        records = _elastic(lab, settings)
        replication.extend(records[-1]["bytes_sent"].get("replication", ()))
        return _round_seconds(records)

    ours, plain = interleave(elastic, lambda: _round_seconds(_plain(lab, settings)), times=turns, warmup=0)
    return {"elastic": ours, "plain": plain, "replication": max(replication)}


def _round_seconds(records: Records) -> float:
    """Return the median time from one record to the next, which includes the commit between them."""
    return float(median(after["time"] - before["time"] for before, after in pairwise(records[:-1])))


def _elastic(lab: NetLab, settings: dict[str, Any]) -> Records:
    with tempfile.TemporaryDirectory() as name:
        with ElasticRun(lab, make_config(settings), Path(name, "run"), Path(name)) as run:
            run.start()
            run.await_exits(0)
        return read_jsonl(RunDir(run.folder).metrics)


def _plain(lab: NetLab, settings: dict[str, Any]) -> Records:
    config = make_config(merged(settings, {"comm": {"transport": "torch"}}))
    with tempfile.TemporaryDirectory() as name, Forks(lab, Path(name, "output"), print) as forks:

        def work(rank: int) -> int:
            keep_freed_memory()  # as every launched rank does
            transport = connect(FileStore(str(Path(name, "store")), HOSTS), rank, HOSTS, LIMIT)
            return exit_code(partial(train, config, transport=transport, run_dir=Path(name, "run")))

        ranks = [forks.start(rank + 1, partial(work, rank)) for rank in range(HOSTS)]
        forks.wait(lambda: all(rank.code is not None for rank in ranks), LIMIT)
        if (codes := {rank.code for rank in ranks}) != {0}:
            raise forks.stalled(f"the run without --elastic ended with the exit codes {codes}")
        return read_jsonl(RunDir(Path(name, "run")).metrics)
