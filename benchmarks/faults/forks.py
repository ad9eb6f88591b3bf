"""Forks processes onto the hosts of a lab, and collects what they report.

The parent has imported everything and trained a round, so a child starts within milliseconds.
"""

import json
import os
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.netlab.enter import enter_host
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.processes import is_running
from hpc_fl.errors import EXIT_FAILURE, HpcFlError

_POLL: Final = 0.02
_LONGEST_REPORT: Final = 1 << 16


class StalledError(HpcFlError):
    """The processes did not reach the expected state in time, or one of them ended unexpectedly."""


class Usage(NamedTuple):
    """The open descriptors, the threads and the private resident megabytes of a process."""

    descriptors: float
    threads: float
    megabytes: float


@dataclass(eq=False)
class Process:
    """A child process. ``code`` is None until it has ended, and negative if a signal ended it."""

    pid: int
    host: int
    code: int | None = None

    def send(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has ended."""
        if self.code is None:
            os.kill(self.pid, number)

    def usage(self) -> Usage:
        """Return the resources that the process holds now."""
        folder = Path("/proc", str(self.pid))
        status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
        descriptors = sum(1 for _ in (folder / "fd").iterdir())
        return Usage(descriptors, int(status["Threads"]), int(status["RssAnon"].split()[0]) / 1024)


class Forks:
    """The children of this process, which must have a single thread. Leaving the context kills them.

    Args:
        lab: The lab on whose hosts the children run.
        log: The file that receives their output.
        receive: Called during :meth:`wait` with the fields of each :meth:`report`.
    """

    def __init__(self, lab: NetLab, log: Path, receive: Callable[[dict[str, Any]], object]) -> None:
        self._lab = lab
        self._log = log
        self._receive = receive
        self._running: list[Process] = []
        self._strangers = _living_processes()
        # A packet arrives whole or not at all, also if its sender is killed.
        self._inbox, self._outbox = socket.socketpair(type=socket.SOCK_SEQPACKET)

    def __enter__(self) -> "Forks":
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._running:
            process.send(signal.SIGKILL)
        for process in self._running:
            os.waitpid(process.pid, 0)
        self._inbox.close()
        self._outbox.close()

    def start(self, host: int, main: Callable[[], int]) -> Process:
        """Run ``main`` in a new process on ``host``. Its result is the exit code."""
        sys.stdout.flush()  # The child would otherwise inherit the buffered text, and print it again.
        if pid := os.fork():
            self._running.append(Process(pid, host))
            return self._running[-1]

        # Only the child gets here, and it never returns to the caller.
        code = EXIT_FAILURE
        try:
            with self._log.open("a") as log:
                os.dup2(log.fileno(), 1)
                os.dup2(log.fileno(), 2)
            enter_host(self._lab, host)
            code = main()
        except SystemExit as leaving:
            code = leaving.code if isinstance(leaving.code, int) else EXIT_FAILURE
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def report(self, **fields: object) -> None:
        """In a child, send JSON values to the parent, with its ``pid`` and the monotonic ``time``."""
        self._outbox.send(json.dumps({"pid": os.getpid(), "time": time.monotonic(), **fields}).encode())

    def note(self, text: str) -> None:
        """Add a line to the children's output."""
        with self._log.open("a") as log:
            print(f"[{time.monotonic():.3f}] {text}", file=log)

    def wait(self, holds: Callable[[], object], seconds: float) -> bool:
        """Receive reports and exit codes until ``holds()``, or for ``seconds``. Return whether it holds."""
        end = time.monotonic() + seconds
        self._collect(0)
        while not holds():
            if (left := end - time.monotonic()) <= 0:
                return False
            self._collect(min(left, _POLL))
        return True

    def pause(self, seconds: float) -> None:
        """Receive reports and exit codes for ``seconds``."""
        self.wait(lambda: False, seconds)

    def stalled(self, text: str) -> StalledError:
        """Return an error with ``text`` and the end of the children's output."""
        output = self._log.read_text(errors="replace")[-1200:] if self._log.exists() else ""
        return StalledError(f"{text}. The last output was:\n{output}")

    def orphans(self) -> set[int]:
        """Return the living processes that are younger than this object. Call this after the run.

        The result is meaningful only in a PID namespace of the caller's own.
        """
        return _living_processes() - self._strangers

    def _collect(self, seconds: float) -> None:
        """Wait up to ``seconds`` for a report. Then note which children have ended, and read all reports."""
        select.select([self._inbox], [], [], seconds)
        for process in self._running:
            pid, status = os.waitpid(process.pid, os.WNOHANG)
            process.code = os.waitstatus_to_exitcode(status) if pid else None
        self._running = [process for process in self._running if process.code is None]
        with suppress(BlockingIOError):
            while True:
                self._receive(json.loads(self._inbox.recv(_LONGEST_REPORT, socket.MSG_DONTWAIT)))


def _living_processes() -> set[int]:
    return {int(path.name) for path in Path("/proc").glob("[0-9]*") if is_running(path.name)}
