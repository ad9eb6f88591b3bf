"""``hpc-fl bench preempt``: a run that is taken from the machine again and again, at random moments.

Half of the times it is asked to end, as before a time limit, and killed when the grace is over; else it is
killed at once, as where a node fails. It is started again each time, as a requeued job is. No preemption may
cost more than the round under way, and in the end the model must have the bits of an undisturbed run.
"""

import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import run_command
from hpc_fl.bench.record import Record
from hpc_fl.launch.mpirun import environment, mpirun_command
from hpc_fl.launch.watchdog import children
from hpc_fl.resilience.layout import rounds
from hpc_fl.telemetry.jsonl import read_jsonl
from hpc_fl.telemetry.track import track

_SETTINGS: Final = (
    "model=mlp", "training.epochs=1", "training.executor=loop", "comm.threads=1",
    "strategy=fedadam", "exchange.codec=topk",
    "checkpoint.every=1", "evaluate.every=1000000",
    "telemetry.progress=false", "telemetry.report=false", "telemetry.tensorboard=false",
)  # fmt: skip
"""Short rounds with much to remember: the server's moments, and what the codec keeps back."""
_ENDLESS: Final = 10**6
_GRACE: Final = 2.0


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """The moments lie within twice the time that the first round takes to come: half of them meet a run that
    starts.
    """
    got = BenchmarkOptions("preempt", options)
    times, ranks = got.number("times"), got.number("ranks")
    chance = random.Random(got.number("seed", 0))
    with tempfile.TemporaryDirectory() as temporary:
        short, disturbed, calm = (Path(temporary) / name for name in ("short", "disturbed", "calm"))
        began = time.time()
        run_command(_command(ranks, short, 1))
        within = 2 * (read_jsonl(short / "metrics.jsonl")[0]["time"] - began)
        lost = [
            _preempted(_command(ranks, disturbed, _ENDLESS), disturbed, chance, within)
            for _ in track({f"preemption {number + 1}": None for number in range(times)})
        ]
        last = max(rounds(disturbed / "checkpoints"), default=0) + 1
        facts = {"ranks": ranks, "threads": 1}
        yield [Record.at_most(f"lost by one of {times} preemptions", max(lost), 1, "rounds", **facts)]
        for folder in (disturbed, calm):
            run_command(_command(ranks, folder, last))
        ours, theirs = (np.fromfile(folder / "model.safetensors", np.uint8) for folder in (disturbed, calm))
        same = 100.0 * float((ours == theirs).mean()) if ours.shape == theirs.shape else 0.0
        yield [
            Record.at_least(f"bytes as undisturbed, round {last}", same, 100, "%", n=len(ours) // 4, **facts)
        ]


def _command(ranks: int, folder: Path, last: int) -> list[str]:
    words = [*_SETTINGS, f"rounds={last}", "--run-dir", str(folder), "--resume"]
    return mpirun_command(ranks, [sys.executable, "-m", "hpc_fl", "train", *words])


def _preempted(command: Sequence[str], folder: Path, chance: random.Random, within: float) -> int:
    """Start the run and take it from the machine; how many rounds that were done have to be done again."""
    with subprocess.Popen(
        command, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as job:
        try:
            _wait(job, chance.uniform(0, within))
            if chance.random() < 0.5:
                job.send_signal(signal.SIGUSR1)  # mpirun hands it on to the ranks
                _wait(job, chance.uniform(0, _GRACE))
        finally:  # Ctrl-C leaves nobody behind either
            ranks = children(job.pid) or ()
            job.kill()
            for rank in ranks:
                with suppress(ProcessLookupError):
                    os.kill(int(rank), signal.SIGKILL)
    metrics = folder / "metrics.jsonl"
    done = [record["round"] for record in read_jsonl(metrics)] if metrics.exists() else []
    return max(done, default=0) - max(rounds(folder / "checkpoints"), default=0)


def _wait(job: subprocess.Popen[bytes], seconds: float) -> None:
    with suppress(subprocess.TimeoutExpired):
        job.wait(seconds)
