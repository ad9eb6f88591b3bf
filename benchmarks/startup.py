"""``benchmarks.startup``: the time to the first round, compared with importing torch and mpi4py."""

import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import BenchmarkOptions
from hpc_fl.bench.processes import run_command
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.comm.launch.mpirun import mpirun_command
from hpc_fl.comm.launch.python import module_command
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.track import track

TARGET: Final = 1.5
HELP_SECONDS: Final = 0.3
_IMPORTS: Final = "import torch, mpi4py.MPI"
_OURS: Final = tuple(module_command())


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the time to the first round, then the time of ``hpc-fl --help``."""
    opts = BenchmarkOptions("startup", options)
    ranks = opts.number("ranks")
    times = opts.number("times")
    cases: dict[str, Callable[[], Record]] = {
        "until first round": partial(_first_round, ranks, times),
        "hpc-fl --help": partial(_help, 3 * times),
    }
    for measure in track(cases):
        yield [measure()]


def _help(times: int) -> Record:
    (seconds,) = interleave(partial(timed, partial(run_command, [*_OURS, "--help"])), times=times)
    return Record.at_most("hpc-fl --help", seconds, HELP_SECONDS, "s")


def _first_round(ranks: int, times: int) -> Record:
    bare = mpirun_command(ranks, [sys.executable, "-c", _IMPORTS])
    subjects = partial(_until_first_round, ranks), partial(timed, partial(run_command, bare))
    seconds, import_seconds = interleave(*subjects, times=times)
    return Record.of("until first round", seconds, "bare imports", import_seconds, TARGET, ranks=ranks)


def _until_first_round(ranks: int) -> float:
    """Return the seconds from launching ``hpc-fl train`` to its first round, with the default telemetry."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "run"
        command = [*_OURS, "train", "rounds=1", "-n", str(ranks), "--run-dir", str(folder)]
        start = time.time()
        # Use an empty cache: a cached choice of executor would shorten the start.
        run_command(command, XDG_CACHE_HOME=temporary)
        events = read_jsonl(folder / "events.jsonl")
        return next(float(event["time"]) for event in events if event["event"] == "RunStarted") - start
