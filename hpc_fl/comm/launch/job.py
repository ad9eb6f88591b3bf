"""Supervision of a running mpirun: signal forwarding, termination of a stuck job, and the exit code.

Like the rest of the launcher, it imports only the standard library.
"""

import ctypes
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final

from hpc_fl.comm.launch.agent import PR_SET_PDEATHSIG
from hpc_fl.comm.launch.job_notes import LISTENER, SIGNAL_FILE
from hpc_fl.comm.launch.liveness import REPORT_FILE, ROLL_FOLDER, RollCall
from hpc_fl.comm.launch.watchdog import Watchdog, children
from hpc_fl.core.telemetry.log import log_displayed
from hpc_fl.errors import EXIT_FAILURE

STOPPING: Final = (signal.SIGINT, signal.SIGTERM)
_ASK_TO_STOP: Final = signal.SIGUSR1
_KILL_AFTER: Final = 5.0
_ABORT_WITHIN: Final = 3.0
_POLL_SECONDS: Final = 0.2


class MpirunJob:
    """One run of mpirun, in its own process group.

    Args:
        survives: Whether the job succeeds although ranks die, provided that some exit normally.
        asks: The signals that are forwarded as SIGUSR1, a request to stop gracefully, and not unchanged.
            SIGINT is among them in any case while a rank on this host waits for that request.
    """

    def __init__(self, *, survives: bool = False, asks: Collection[int] = STOPPING) -> None:
        self._survives = survives
        self._asks = asks
        self._process: subprocess.Popen[bytes] | None = None
        self._early_signals: list[int] = []
        self._first_signal: signal.Signals | None = None
        self._signal_file: Path | None = None
        self._watchdog: Watchdog | None = None
        self._interrupts = 0

    def on_signal(self, signum: int, _frame: FrameType | None) -> None:
        """Ask the ranks to finish (mpirun hands SIGUSR1 to them all); a second SIGINT ends the job."""
        if self._process is None:
            self._early_signals.append(signum)
            return
        if self._first_signal is None:
            self._first_signal = signal.Signals(signum)
            if self._signal_file is not None:
                with suppress(OSError):  # A full disk must not prevent the stop.
                    self._signal_file.write_text(self._first_signal.name)
        self._interrupts += signum == signal.SIGINT
        has_no_ranks = self._watchdog is not None and self._watchdog.waits_for_children
        if has_no_ranks or (signum == signal.SIGINT and self._interrupts > 1):
            self._terminate(self._process)
        elif signum in self._asks or (signum == signal.SIGINT and self._has_listener()):
            self._process.send_signal(_ASK_TO_STOP)
        else:
            self._process.send_signal(signum)

    def _has_listener(self) -> bool:
        return self._signal_file is not None and any(self._signal_file.parent.glob(f"{LISTENER}*"))

    def run(self, command: Sequence[str], env: Mapping[str, str], report: Path, roll: RollCall) -> int:
        """Run mpirun to its end and return the job's exit code, which is 128 + N if signal N killed mpirun.

        A rank that aborts writes its exit code and message to `report`. `roll` tracks the ranks' liveness.
        """
        self._signal_file = report.with_name("signal")
        launcher_env = {REPORT_FILE: str(report), SIGNAL_FILE: str(self._signal_file)}
        if roll.ranks:
            launcher_env[ROLL_FOLDER] = str(roll.folder)
        # No stdin: reading the terminal from a background process group would suspend mpirun.
        # If this process dies, mpirun gets SIGTERM and ends its ranks.
        self._process = process = subprocess.Popen(
            command,
            env={**env, **launcher_env},
            stdin=subprocess.DEVNULL,
            process_group=0,
            preexec_fn=partial(ctypes.CDLL(None).prctl, PR_SET_PDEATHSIG, signal.SIGTERM),  # noqa: PLW1509
        )
        for signum in self._early_signals:
            self.on_signal(signum, None)

        self._watchdog = watchdog = Watchdog(roll, _say)
        trouble: str | None = None
        while trouble is None and process.poll() is None and not report.exists():
            with suppress(subprocess.TimeoutExpired):
                process.wait(_POLL_SECONDS)
            trouble = watchdog.trouble(process.pid)

        if report.exists():
            return self._print_report(process, report)
        if trouble is not None:
            self._terminate(process)
            process.wait()
            # mpirun has just been terminated from here, so its own exit code says nothing about the job.
            return self._exit_code(0, roll) if self._survived(roll) else self._failed(trouble)
        return self._exit_code(process.wait(), roll)

    def _survived(self, roll: RollCall) -> bool:
        """Return whether deaths are tolerated and at least one rank has exited normally."""
        return self._survives and len(roll.not_ended()) < roll.ranks

    def _exit_code(self, code: int, roll: RollCall) -> int:
        """Return the job's exit code given mpirun's: a failure if mpirun returned 0 although a rank died."""
        killed = self._interrupts > 1  # by this launcher, at the second SIGINT
        if code < 0:
            # mpirun can crash with SIGSEGV when it ends a job while a rank is still starting.
            if not killed:
                _say(f"mpirun itself was ended by signal {-code}, and its ranks with it\n")
            return 128 - code
        lost = roll.lost()
        if lost and code == 0 and not self._survived(roll):
            return self._failed(lost)
        if lost and not killed and not roll.not_started():
            _say(f"{lost}\n")
        if code == 128 + _ASK_TO_STOP and self._first_signal is not None:  # It has stood for that signal.
            return 128 + self._first_signal
        return code

    def _print_report(self, process: "subprocess.Popen[bytes]", report: Path) -> int:
        """Print what a rank has reported, and return its exit code."""
        # Under ULFM, mpirun can return 0 or hang after the survivors of a killed rank abort.
        try:
            process.wait(_ABORT_WITHIN)
        except subprocess.TimeoutExpired:
            self._terminate(process)
            process.wait()
        code, _, text = report.read_text().partition("\n")
        _say(text)
        return int(code)

    def _failed(self, trouble: str) -> int:
        """Print the problem and return the exit code of a failed, or signalled, job."""
        if self._first_signal is not None:  # ranks that do not catch the signal yet end by it
            _say(f"{trouble}; a signal had asked the job to end\n")
            return 128 + self._first_signal
        _say(f"{trouble}\n")
        return EXIT_FAILURE

    @staticmethod
    def _terminate(process: "subprocess.Popen[bytes]") -> None:
        """Send SIGTERM to mpirun, and kill it if it is still running 5 seconds later."""
        process.terminate()
        timer = threading.Timer(_KILL_AFTER, _kill, [process])
        timer.daemon = True
        timer.start()


def _kill(process: "subprocess.Popen[bytes]") -> None:
    """Kill mpirun if it is still running. Kill its ranks first, because they would outlive it."""
    if process.poll() is None:
        for child in children(process.pid) or ():
            with suppress(ProcessLookupError):
                os.kill(int(child), signal.SIGKILL)
        process.kill()


def _say(text: str) -> None:
    log_displayed(__name__, logging.ERROR, text)
    sys.stderr.write(text)
    sys.stderr.flush()
