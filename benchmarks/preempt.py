"""``benchmarks.preempt``: a run that is preempted repeatedly at random times, and resumed each time.

Half of the preemptions send a signal and kill after a grace period, like a time limit. The others kill at
once, like a node failure. None may lose more than one round, and the final model must be bitwise identical to
that of an uninterrupted run.
"""

import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks import BenchmarkOptions
from hpc_fl.bench.processes import run_command
from hpc_fl.bench.record import Record
from hpc_fl.checkpoint.layout import rounds
from hpc_fl.comm.launch.mpirun import environment, mpirun_command
from hpc_fl.comm.launch.python import module_command
from hpc_fl.comm.launch.watchdog import children
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.track import track

_SETTINGS: Final = (
    "model=mlp", "training.epochs=1", "training.executor=loop", "comm.threads=1",
    "strategy=fedadam", "exchange.codec=topk",
    "checkpoint.every=1", "evaluate.every=1000000",
    "telemetry.progress=false", "telemetry.report=false", "telemetry.tensorboard=false",
)  # fmt: skip
"""Short rounds with much state to checkpoint: the server's moments and the error-feedback residual."""
_ENDLESS: Final = 10**6
_GRACE: Final = 2.0


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the most rounds that a preemption lost, then compare the model with an uninterrupted run's.

    Preemption times are uniform within twice the time to the first round, so half of them hit the start-up.
    """
    opts = BenchmarkOptions("preempt", options)
    times = opts.number("times")
    ranks = opts.number("ranks")
    rng = random.Random(opts.number("seed", 0))
    with tempfile.TemporaryDirectory() as temporary:
        short, preempted, uninterrupted = (Path(temporary) / name for name in ("short", "disturbed", "calm"))

        # A run of one round shows how long the start-up takes.
        began = time.time()
        run_command(_command(ranks, short, last=1))
        within = 2 * (read_jsonl(short / "metrics.jsonl")[0]["time"] - began)

        lost_rounds = [
            _preempted(_command(ranks, preempted, _ENDLESS), preempted, rng, within)
            for _ in track({f"preemption {number + 1}": None for number in range(times)})
        ]
        # ``rounds`` lists the rounds that have a checkpoint. The comparison below trains one more.
        last = max(rounds(preempted / "checkpoints"), default=0) + 1
        fields = {"ranks": ranks, "threads": 1}
        yield [Record.at_most(f"lost by one of {times} preemptions", max(lost_rounds), 1, "rounds", **fields)]

        # Bring both runs to the same round, and compare their models byte for byte.
        for folder in (preempted, uninterrupted):
            run_command(_command(ranks, folder, last))
        model_bytes, expected_bytes = (
            np.fromfile(folder / "model.safetensors", np.uint8) for folder in (preempted, uninterrupted)
        )
        if model_bytes.shape == expected_bytes.shape:
            percent_equal = 100.0 * float((model_bytes == expected_bytes).mean())
        else:
            percent_equal = 0.0
        yield [
            Record.at_least(
                f"bytes equal to an uninterrupted run's, round {last}",
                percent_equal,
                100,
                "%",
                n=len(model_bytes) // 4,
                **fields,
            )
        ]


def _command(ranks: int, folder: Path, last: int) -> list[str]:
    arguments = [*_SETTINGS, f"rounds={last}", "--run-dir", str(folder), "--resume"]
    return mpirun_command(ranks, [*module_command(), "train", *arguments])


def _preempted(command: Sequence[str], folder: Path, rng: random.Random, within: float) -> int:
    """Start the run, preempt it at a random time, and return how many finished rounds must be repeated."""
    with subprocess.Popen(
        command, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as job:
        try:
            _wait(job, rng.uniform(0, within))
            if rng.random() < 0.5:
                job.send_signal(signal.SIGUSR1)  # mpirun forwards it to the ranks.
                _wait(job, rng.uniform(0, _GRACE))
        finally:  # Leave no process behind, even after Ctrl-C.
            rank_pids = children(job.pid) or ()
            job.kill()
            for pid in rank_pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    metrics = folder / "metrics.jsonl"
    finished_rounds = [record["round"] for record in read_jsonl(metrics)] if metrics.exists() else []
    return max(finished_rounds, default=0) - max(rounds(folder / "checkpoints"), default=0)


def _wait(job: subprocess.Popen[bytes], seconds: float) -> None:
    with suppress(subprocess.TimeoutExpired):
        job.wait(seconds)
