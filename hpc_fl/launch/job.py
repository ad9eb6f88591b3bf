"""mpirun under way: what signals at the launcher mean for it, when it has to be ended, its exit code.

Imports the standard library only, as launch does.
"""

import ctypes
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final

from hpc_fl.errors import EXIT_FAILURE
from hpc_fl.launch.liveness import REPORT_FILE, ROLL_FOLDER, RollCall
from hpc_fl.launch.watchdog import Watchdog, children
from hpc_fl.telemetry.log import log_displayed

_ASK_TO_STOP: Final = signal.SIGUSR1
_PATIENCE: Final = 5.0
_ABORT_WITHIN: Final = 3.0
_GLANCE: Final = 0.2
_PR_SET_PDEATHSIG: Final = 1
"""Of Linux: the signal that mpirun gets, and ends its ranks, when this process is gone."""


class Job:
    """mpirun in its own process group, once. `survives`: ranks may die as long as others come to their
    end. `asks`: whether signals ask the ranks to finish; else mpirun gets them as they are."""

    def __init__(self, *, survives: bool = False, asks: bool = True) -> None:
        self._survives, self._asks = survives, asks
        self._process: subprocess.Popen[bytes] | None = None
        self._early: list[int] = []
        self._asked = False
        self._interrupts = 0

    def on_signal(self, signum: int, _frame: FrameType | None) -> None:
        """Ask the ranks to finish (mpirun hands SIGUSR1 to them all); a second SIGINT ends the job."""
        if self._process is None:
            self._early.append(signum)
            return
        self._asked = True
        self._interrupts += signum == signal.SIGINT
        if signum == signal.SIGINT and self._interrupts > 1:
            self._end(self._process)
        else:
            self._process.send_signal(_ASK_TO_STOP if self._asks else signum)

    def run(self, command: Sequence[str], env: Mapping[str, str], report: Path, roll: RollCall) -> int:
        """The exit code of the job; 128 + N when signal N ended mpirun.

        `report`: where a rank that ends the job leaves its code and a message. `roll`: see Watchdog.
        """
        asking = {REPORT_FILE: str(report)} | ({ROLL_FOLDER: str(roll.folder)} if roll.ranks else {})
        # stdin is closed: read from a background group of a terminal it would stop mpirun.
        self._process = process = subprocess.Popen(
            command,
            env={**env, **asking},
            stdin=subprocess.DEVNULL,
            process_group=0,
            preexec_fn=partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, signal.SIGTERM),  # noqa: PLW1509
        )
        for signum in self._early:
            self.on_signal(signum, None)
        watchdog = Watchdog(roll)
        trouble: str | None = None
        while trouble is None and process.poll() is None and not report.exists():
            with suppress(subprocess.TimeoutExpired):
                process.wait(_GLANCE)
            trouble = watchdog.trouble(process.pid)
        if report.exists():
            return self._reported(process, report)
        if trouble is not None:
            self._end(process)
            process.wait()
            return self._ended(0, roll) if self._survived(roll) else self._failed(trouble)
        return self._ended(process.wait(), roll)

    def _survived(self, roll: RollCall) -> bool:
        """Whether ranks have died, and may have, as others have come to their end."""
        return self._survives and len(roll.not_ended()) < roll.ranks

    def _ended(self, code: int, roll: RollCall) -> int:
        """The exit code of mpirun, unless that is 0 though not every rank has ended in order."""
        killed = self._interrupts > 1  # by this launcher, at the second SIGINT
        if code < 0:
            # Seen: SIGSEGV, as mpirun ended a job with a rank still starting.
            if not killed:
                _say(f"mpirun itself was ended by signal {-code}, and its ranks with it\n")
            return 128 - code
        lost = roll.lost()
        if lost and code == 0 and not self._survived(roll):
            return self._failed(lost)
        if lost and not killed and not roll.not_started():
            _say(f"{lost}\n")
        return code

    def _reported(self, process: "subprocess.Popen[bytes]", report: Path) -> int:
        """Print what a rank has reported, and return its exit code."""
        # Under ULFM mpirun was seen to return 0, or never, after survivors of a killed rank had aborted.
        try:
            process.wait(_ABORT_WITHIN)
        except subprocess.TimeoutExpired:
            self._end(process)
            process.wait()
        code, _, text = report.read_text().partition("\n")
        _say(text)
        return int(code)

    def _failed(self, trouble: str) -> int:
        if self._asked:  # ranks that do not catch the signal yet end by it
            _say(f"{trouble}; a signal had asked the job to end\n")
            return 128 + _ASK_TO_STOP
        _say(f"{trouble}\n")
        return EXIT_FAILURE

    @staticmethod
    def _end(process: "subprocess.Popen[bytes]") -> None:
        process.terminate()
        last = threading.Timer(_PATIENCE, _kill, [process])
        last.daemon = True
        last.start()


def _kill(process: "subprocess.Popen[bytes]") -> None:
    """End an mpirun that does not end when asked, and first its ranks: they would outlive it."""
    if process.poll() is None:
        for child in children(process.pid) or ():
            with suppress(ProcessLookupError):
                os.kill(int(child), signal.SIGKILL)
        process.kill()


def _say(text: str) -> None:
    log_displayed(__name__, logging.ERROR, text)
    sys.stderr.write(text)
    sys.stderr.flush()
