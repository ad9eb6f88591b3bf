"""The baseline without in-memory recovery: torchrun restarts all ranks, which resume from a checkpoint.

The settings favour torchrun. One agent supervises all ranks, so no agents have to meet again. It looks at the
ranks every 10 ms, and each round writes a checkpoint to a local disk, so at most one round is repeated.
"""

import json
import os
import random
import signal
import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.faults.forks import Forks, Process
from benchmarks.faults.timeline import Timeline, time_lost
from benchmarks.faults.workloads import HOSTS, merged, timed_run
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.launch.python import module_command
from hpc_fl.comm.launch.watchdog import children

_TAIL: Final = 8192


def lost_per_kill(lab_name: str, forked: bool, kills: int, seed: int) -> list[float]:
    """Kill a rank of ``hpc-fl train`` under torchrun ``kills`` times, and return the seconds lost each time.

    With ``forked``, the agent forks the ranks, which then need not import torch again.
    """
    rng = random.Random(seed)
    timeline = Timeline()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        config = folder / "config.yaml"
        config.write_text(json.dumps(merged(timed_run(), {"checkpoint": {"every": 1}})))
        command = _command(
            folder, ["train", str(config), "--run-dir", str(folder / "run"), "--resume"], forked
        )
        with Forks(NetLab.attach(lab_name), folder / "log", print) as forks:
            agent = forks.start(1, lambda: os.execv(sys.executable, command))
            poll = partial(_read_last_record, folder / "run" / "metrics.jsonl", timeline)
            strike = partial(_kill_a_rank, agent, rng)
            lost = [time_lost(forks, timeline, strike, rng.random(), poll) for _ in range(kills)]
            ranks = _ranks(agent)
            for pid in (agent.pid, *ranks):
                os.kill(pid, signal.SIGKILL)
    return lost


def _command(folder: Path, words: list[str], forked: bool) -> list[str]:
    options = ["--standalone", f"--nproc-per-node={HOSTS}", "--max-restarts=1000", "--monitor-interval=0.01"]
    program = ["--no-python", *module_command()]
    if forked:
        script = folder / "main.py"
        script.write_text("from hpc_fl.cli import main\nmain()\n")
        program = ["--start-method=fork", "--run-path", str(script)]
    return [sys.executable, "-m", "torch.distributed.run", *options, *program, *words]


def _ranks(agent: Process) -> list[int]:
    return [int(pid) for pid in children(agent.pid) or ()]


def _kill_a_rank(agent: Process, rng: random.Random) -> None:
    os.kill(rng.choice(_ranks(agent)), signal.SIGKILL)


def _read_last_record(metrics: Path, timeline: Timeline) -> None:
    with suppress(FileNotFoundError), metrics.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _TAIL))
        for line in file.read().split(b"\n")[1:-1]:  # The first and the last piece may be incomplete.
            record = json.loads(line)
            timeline.add(record["round"], record["time"])
