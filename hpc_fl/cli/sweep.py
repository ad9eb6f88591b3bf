"""``train --array``: the runs of a sweep on this machine, each as an ``hpc-fl train`` of its own."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import typer

from hpc_fl.cli.app import split_settings, warn_of_settings
from hpc_fl.cluster.slurm.script import SETTINGS
from hpc_fl.cluster.slurm.status import describe_warnings, progress_of
from hpc_fl.cluster.slurm.sweep import Sweep
from hpc_fl.cluster.slurm.sweep_folder import SweepRun, describe_skipped, plan_sweep
from hpc_fl.comm.launch.agent import PR_SET_PDEATHSIG
from hpc_fl.comm.launch.allocation import available_cores
from hpc_fl.comm.launch.mpirun import handling_signals
from hpc_fl.comm.launch.python import module_command
from hpc_fl.compression.four_bits import short_name
from hpc_fl.config import Config
from hpc_fl.core.outputs import replace_durably
from hpc_fl.engine.report.warned import warnings_of
from hpc_fl.engine.rundir import RunDir, new_folder
from hpc_fl.errors import EXIT_FAILURE, EXIT_OK, EXIT_RESUME, ConfigError, HpcFlError

_LOG: Final = "train.log"
_PROGRESS_SECONDS: Final = 15.0


def load_runs(
    sweep: Sweep | None, settings: Sequence[str], folder: Path | None, *, resume: bool
) -> list[SweepRun]:
    """Return the runs that :func:`plan_sweep` finds, and print the warnings about their settings."""
    runs = plan_sweep(sweep, *split_settings(list(settings)), folder, resume=resume)
    warn_of_settings(*(run.config for run in runs if run.is_missing))
    return runs


def stored_ranks(runs: Sequence[SweepRun], folder: Path) -> int:
    """Return the ranks of the runs that continue, or else of all runs. Raises ConfigError if they differ."""
    continued = [folder / run.name for run in runs if run.is_missing]
    counts = _last_ranks(continued) or _last_ranks(folder.glob("*"))
    if len(counts) > 1 and continued:
        raise ConfigError(f"-n: the runs in {folder} have trained on {sorted(counts)} ranks; give the number")
    return max(counts, default=1)


def _last_ranks(paths: Iterable[Path]) -> set[int]:
    """Return the numbers of ranks on which those of the runs that have begun have last trained."""
    all_facts = (RunDir(path).facts() for path in paths if RunDir(path).versions.exists())
    return {[facts, *facts.get("resumed", [])][-1].get("ranks", 1) for facts in all_facts}


def require_used_codecs(runs: Sequence[SweepRun], folder: Path | None, ranks: int) -> None:
    """Raise ConfigError if several ranks are asked for, but a finished run's codec was idle on one."""
    for run in runs:
        if folder is None or ranks == 1 or not (run.finished and run.config.exchange.compresses):
            continue
        if _last_ranks([folder / run.name]) == {1} and _is_idle_on_one_rank(run.config):
            raise ConfigError(
                f"--run-dir: {folder / run.name} has finished on one rank, where its codec encoded nothing. "
                f"To train it on {ranks} ranks, remove that run or choose another --run-dir."
            )


def _is_idle_on_one_rank(config: Config) -> bool:
    from hpc_fl.engine.plan.collective import codec_is_idle  # This loads torch.

    return codec_is_idle(config, 1)


def warn_of_idle_codecs(configs: Sequence[Config], more_ranks: str) -> None:
    """Warn of the runs that are dense on one rank. ``more_ranks`` is the option that starts two."""
    compressed = (config for config in configs if config.exchange.compresses)
    idle_codecs = (config.exchange.codec for config in compressed if _is_idle_on_one_rank(config))
    if idle := dict.fromkeys(map(short_name, idle_codecs)):
        typer.echo(
            f"warning: one rank sends nothing, so an allreduce with {' or '.join(idle)} repeats the dense "
            f"run. Add {more_ranks}, or encode each party's update with exchange.collective=allgather.",
            err=True,
        )


def run_sweep(
    runs: Sequence[SweepRun], folder: Path | None, options: Sequence[str], at_once: int, ranks: int
) -> int:
    """Train the runs that have not finished, and return the exit code. Call this from the main thread.

    Args:
        runs: The result of :func:`load_runs`.
        folder: The sweep's folder, or None for a new one.
        options: Further arguments of each ``train``.
        at_once: The number of runs at a time, which share the cores.
        ranks: The number of ranks of a run.
    """
    folder = folder or new_folder(runs[0].config).path
    waiting = deque(_submit(folder / run.name, run.settings) for run in runs if run.is_missing)
    unfinished = set(waiting)
    typer.echo(f"{len(runs)} runs in {folder}, of which {describe_skipped(runs)}")
    threads = {"OMP_NUM_THREADS": str(max(1, available_cores() // (at_once * ranks)))} if at_once > 1 else {}

    running: dict[Path, subprocess.Popen[bytes]] = {}
    signals = list[int]()
    forwarded_signals = 0
    failed_runs = 0
    shown_at = time.monotonic()
    with handling_signals(lambda signum, _: signals.append(signum)):
        while running or (waiting and not signals):
            # After a signal no further run starts, and the loop only waits for the running ones to stop.
            if waiting and not signals and len(running) < at_once:
                run = waiting.popleft()
                running[run] = _start(run, options, threads)
            time.sleep(0.05)

            new_signals = signals[forwarded_signals:]
            forwarded_signals += len(new_signals)
            progress_is_due = time.monotonic() - shown_at > _PROGRESS_SECONDS
            if progress_is_due:
                shown_at = time.monotonic()

            # Pass new signals on to each run, and report those that have ended or whose progress is due.
            for run, process in list(running.items()):
                for signum in new_signals:
                    process.send_signal(signum)
                state = _state(run, process.poll(), signalled=bool(signals))
                if process.returncode is not None:
                    del running[run]
                    failed_runs += state.startswith("failed")
                if process.returncode == EXIT_OK:
                    unfinished.remove(run)
                if progress_is_due or run not in running:
                    ended_runs = len(runs) - len(waiting) - len(running)
                    _show(f"[{ended_runs}/{len(runs)}]", run, state)

    for line in describe_warnings(folder / run.name for run in runs):
        typer.echo(line, err=True)
    if not unfinished:
        typer.echo(f"to see the results: hpc-fl compare {folder}")
        return EXIT_OK
    typer.echo(f"to continue, repeat the command with --run-dir {folder} --resume")
    return EXIT_FAILURE if failed_runs else EXIT_RESUME


def _submit(run: Path, settings: str) -> Path:
    """Write a run's settings into its folder, and return the folder."""
    try:
        run.mkdir(parents=True, exist_ok=True)
        replace_durably(run / SETTINGS, settings.encode())
    except OSError as error:
        raise HpcFlError(f"{run}: cannot be written ({error.strerror}); choose another --run-dir") from error
    return run


def _start(run: Path, options: Sequence[str], defaults: Mapping[str, str]) -> subprocess.Popen[bytes]:
    command = [*module_command(), "train", str(run / SETTINGS), "--run-dir", str(run), *options]
    if RunDir(run).holds_run():
        command += ["--resume"]
    with (run / _LOG).open("ab") as log:
        # In a group of its own, the run gets Ctrl-C only once. It also stops if this process is killed.
        return subprocess.Popen(
            command, env={**defaults, **os.environ}, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            process_group=0,
            preexec_fn=partial(ctypes.CDLL(None).prctl, PR_SET_PDEATHSIG, signal.SIGTERM),  # noqa: PLW1509
        )  # fmt: skip


def _state(run: Path, code: int | None, *, signalled: bool) -> str:
    """Describe a run by its exit code."""
    if code is None:
        return "running"
    if code == EXIT_OK:
        return "done"
    if signalled or code == EXIT_RESUME:
        return "stopped"
    return f"failed with code {code} (see {run / _LOG})"


def _show(count: str, run: Path, state: str) -> None:
    with suppress(HpcFlError):  # The run may be rewriting its records.
        state += ", round " + ", ".join(filter(None, progress_of(run)))
    if warnings_of(run):
        state += ", has warned"
    typer.echo(f"{count} {run.name}: {state}")
