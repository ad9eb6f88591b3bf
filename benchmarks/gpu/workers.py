"""Makes many runs in one worker, which imports torch once, and reports each run as soon as it ends."""

from __future__ import annotations

import faulthandler
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stdout
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks import BenchmarkOptions
from benchmarks.gpu import device
from hpc_fl.bench.processes import worker_command
from hpc_fl.comm import runtime
from hpc_fl.comm.launch.mpirun import environment, mpirun_command
from hpc_fl.config import make_config

Result = dict[str, Any]

_MARKER: Final = "result of the run: "


class Run(NamedTuple):
    """One run of a job.

    Attributes:
        job: The name of the model or the simulation.
        kind: What trains the job: a way of calling ``train``, or a baseline.
        seed: The seed of the weights and the order of the samples.
        rounds: The number of rounds.
        steps: The local steps of a round, or 0 for one epoch.
        tiny: Whether to shrink the job until a CPU trains it in seconds.
        settings: Further settings of ``train``, as ``key=value``.
    """

    job: str
    kind: str
    seed: int
    rounds: int
    steps: int = 0
    tiny: bool = False
    settings: Sequence[str] = ()

    @property
    def label(self) -> str:
        return f"{self.job}, {self.kind}, seed {self.seed}"


def seeded_runs(opts: BenchmarkOptions, default_rounds: int) -> list[Run]:
    """Return a run for each seed, with the options that the cases share, and without a job or a kind."""
    rounds = opts.number("rounds", 3) if opts["rounds"] else default_rounds
    settings = opts["set"].split()
    make_config({}, settings)  # A misspelt key would otherwise fail every run.
    tiny = opts["size"] == "tiny"
    return [Run("", "", seed, rounds, tiny=tiny, settings=settings) for seed in opts.numbers("seeds", 0)]


def measure_all(
    measure: Callable[[Run, Path], Result], runs: Sequence[Run], ranks: int, timeout: int
) -> Iterator[tuple[Run, Result | None]]:
    """Call ``measure(run, folder)`` on all ranks of a worker, and yield each run with rank 0's result.

    The result of a failed run is None. If the worker ends early, a new one makes the remaining runs.
    """
    remaining = list(runs)
    while remaining:
        before = len(remaining)
        with tempfile.TemporaryDirectory() as folder:
            arguments = [measure.__module__, measure.__name__, remaining, folder, timeout]
            command = worker_command(sys.executable, work, arguments)
            if ranks > 1:
                command = mpirun_command(ranks, command)
            variables = environment() | {"GLOO_SOCKET_IFNAME": "lo"}
            with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as worker:
                try:
                    for line in worker.stdout or ():
                        if _MARKER in line:
                            yield remaining.pop(0), json.loads(line.partition(_MARKER)[2])
                except BaseException:
                    # ``train`` would answer SIGTERM with a checkpoint. mpirun needs it to end its ranks.
                    worker.send_signal(signal.SIGTERM if ranks > 1 else signal.SIGKILL)
                    raise
        if remaining and (worker.returncode or len(remaining) == before):
            yield remaining.pop(0), None


def work(module: str, function: str, runs: list[list[Any]], folder: str, timeout: int) -> None:
    """Make the runs on this rank. Rank 0 prints each result, and deletes the run's folder."""
    measure = getattr(import_module(module), function)
    launch = runtime.launched()
    for index, fields in enumerate(runs):
        run_folder = Path(folder, str(index))
        watchdog = threading.Timer(timeout, _give_up, [timeout])
        watchdog.daemon = True
        watchdog.start()
        try:
            with redirect_stdout(sys.stderr):
                result = measure(Run(*fields), run_folder)
        except Exception:
            traceback.print_exc()
            result = None
            if launch is not None and launch.size > 1:
                os._exit(1)  # The other ranks may be waiting for this one.
        watchdog.cancel()
        if launch is None or launch.rank == 0:
            print(f"{_MARKER}{json.dumps(result)}", flush=True)
            shutil.rmtree(run_folder, ignore_errors=True)
        if result is None and not device.is_usable():
            os._exit(0)


def _give_up(timeout: int) -> None:
    print(f"The run has exceeded timeout={timeout}.", file=sys.stderr, flush=True)
    faulthandler.dump_traceback()
    os._exit(1)
