"""Ends a script whose run a signal has stopped, and keeps it from starting another run.

``train`` handles SIGTERM and Ctrl-C by writing a checkpoint. The signal was meant for the whole process,
though, and the rest of the script would take the unfinished model for a result.
"""

from __future__ import annotations

import builtins
import sys
import threading
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hpc_fl.comm.launch.job_notes import job_asks_to_stop, note_phase, note_run
from hpc_fl.comm.membership_protocol import STORE_LOST
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.engine.round_clock import OTHER_RANK, TIME_LIMIT
from hpc_fl.engine.rundir import newest_run
from hpc_fl.engine.session.request import Request
from hpc_fl.engine.session.result import Result
from hpc_fl.errors import EXIT_RESUME, ConfigError, StoppedRunWarning


class UnfinishedRun(SystemExit):
    """The exit, with code 75, of a script whose run was stopped by a signal or by the job's time limit.

    Args:
        result: The unfinished run's result, which is also an attribute.
    """

    def __init__(self, result: Result) -> None:
        super().__init__(EXIT_RESUME)
        self.result = result


@dataclass(frozen=True)
class _Stop:
    signal: str
    folder: Path


STOPS: Final[list[_Stop]] = []
"""The runs of this process that a signal has reached, until one of them is resumed."""


def handle_stop(result: Result, signals: StopSignals, *, own_signals: bool) -> None:
    """Warn and exit if a signal or the time limit has left the model unfinished, and remember which.

    Args:
        result: The run's result.
        signals: The signals that were watched.
        own_signals: Whether ``train`` has made ``signals``. A caller that passes its own sees the signal
            there, and decides itself what follows.

    Raises:
        UnfinishedRun: If the model is unfinished, except at a prompt and outside the main thread.
    """
    outcome = result.outcome
    rounds = outcome.rounds_planned
    # These stops count as a signal, even if this process has not received one itself.
    is_external = _is_external(outcome.stopped)
    unseen = outcome.stopped in (TIME_LIMIT, "SIGUSR1") or (
        is_external and (own_signals or job_asks_to_stop())
    )
    signal = signals.received or (outcome.stopped if unseen else None)
    if result.rank == 0:
        note_phase("stopped" if signal and outcome.stopped else "returned")
    if signal is None or result.run_dir is None:
        return

    # At a prompt, Ctrl-C ends only this run. The user may start another one.
    if own_signals and not (signal in ("SIGINT", OTHER_RANK) and _is_interactive()):
        STOPS.append(_Stop(signal, result.run_dir.resolve()))
    if outcome.stopped is not None and outcome.rounds_done < rounds and outcome.reached is None:
        warnings.warn(
            f"{signal} stopped the run after round {outcome.rounds_done} of {rounds}, so its model is "
            f"unfinished. Continue it with train(..., run_dir={str(result.run_dir)!r}, resume=True).",
            StoppedRunWarning,
            stacklevel=3,
        )
        # In another thread, SystemExit would end only that thread, and in silence.
        is_script = threading.current_thread() is threading.main_thread() and not _is_interactive()
        if own_signals and is_external and is_script:
            raise UnfinishedRun(result)


def _is_external(reason: str | None) -> bool:
    """Return whether a stop came from outside the script, and not from one of its callbacks."""
    if reason is None:
        return False
    # "a signal to" also begins the reasons of an elastic run's workers.
    return reason in (TIME_LIMIT, STORE_LOST) or reason.startswith(("SIG", "a signal to"))


def exit_if_stopped(request: Request) -> None:
    """Exit with code 75 if a signal has stopped this process, unless ``request`` resumes the stopped run.

    Otherwise tell the batch job, if there is one, that the run begins.
    """
    stops = STOPS.copy()  # Ranks that are threads share the list.
    if not stops or _resumed_folder(request) in {stop.folder for stop in stops}:
        STOPS.clear()
        note_phase("training" if threading.current_thread() is threading.main_thread() else "threaded")
        if folder := request.run_dir or _resumed_folder(request):  # Any other run restarts after a requeue.
            note_run(Path(folder).resolve())
        return
    print(
        f"hpc_fl: {stops[-1].signal} came during the run in {stops[-1].folder}, so this process starts no "
        "other run. Start the script again, and pass resume=True to continue.",
        file=sys.stderr,
    )
    raise SystemExit(EXIT_RESUME)


def _resumed_folder(request: Request) -> Path | None:
    if not request.resume:
        return None
    try:
        return Path(request.run_dir or newest_run(request.config.runs, request.config.name).path).resolve()
    except ConfigError:  # There is no run of that name.
        return None


def _is_interactive() -> bool:
    """Return whether a person is at a prompt or in a notebook, where Ctrl-C ends only the current command."""
    return hasattr(sys, "ps1") or bool(sys.flags.inspect) or hasattr(builtins, "__IPYTHON__")
