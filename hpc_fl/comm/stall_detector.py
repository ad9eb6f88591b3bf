"""Detection of stalled ranks, of ranks that exited early, and of a launcher that has died.

On each rank, a thread checks once a second whether the process has been blocked in one transport call for
some time, and reports that to rank 0, whose thread compares the reports::

    rank 0   waits in allreduce, the 101st collective of its group --.
    rank 1   has ended after 100 collectives -------------------------+--> deadlock: end the job
    rank 2   reports nothing, because it is computing ---------------'

A rank that exits keeps reporting until all ranks exit. MPI_Finalize would block for as long.
"""

import atexit
import json
import logging
import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, TypeAlias

from mpi4py import MPI

from hpc_fl.comm.guard import end_job, leave_job, thread_failed
from hpc_fl.comm.mpi.transport import MpiTransport
from hpc_fl.comm.transport import CALLS_BY_GROUP, CallCounters
from hpc_fl.errors import EXIT_FAILURE
from hpc_fl.launch.liveness import format_ranks, report_dead_ranks
from hpc_fl.telemetry.log import print_and_log

CHECK_INTERVAL: Final = 1.0
"""Seconds between two checks."""
REPORT_AFTER: Final = 5.0
"""Seconds in one call after which a rank reports that it waits."""
WARN_AFTER: Final = 30.0
"""Seconds of waiting before the first warning. The threshold doubles after each warning."""
_REPORT_GRACE: Final = 2.0
"""Seconds within which all ranks that wait in the same call have reported it."""
_POLL_SECONDS: Final = 0.005
_MAX_LISTED: Final = 8


class Wait(NamedTuple):
    """A blocked call: its name, the line in the user's script (if any), and the group's call counters."""

    call: str
    line: str
    group: str
    collectives: int
    others: int


Ended: TypeAlias = dict[str, int]
"""The collectives that a rank had started when it ended, by group."""


class StallDetector:
    """A thread that monitors the ranks of `comm` until this process exits. Every rank must construct it.

    An uncaught exception in this process ends the job, as in `guard`. So does a rank that exits while others
    wait for it. Without MPI_THREAD_MULTIPLE, waits are not reported.

    If the launcher dies, this process exits within about a second, because Open MPI 5.0 would leave it
    behind. PR_SET_PDEATHSIG cannot do that: it follows the forking thread, and mpirun forks from short-lived
    threads.
    """

    def __init__(self, comm: MPI.Comm) -> None:
        self.transport = MpiTransport(comm)
        self.process, self._parent = os.getpid(), os.getppid()
        self.ended = False
        self.over = threading.Event()
        self._since: dict[Wait, float] = {}
        self._reported: Wait | Ended | None = None
        self._sent: list[MPI.Request] = []
        self._reports: dict[int, tuple[float, Wait | Ended]] = {}
        self._last_report = time.monotonic()
        self._warn_after = WARN_AFTER
        sys.excepthook = self._uncaught
        threading.excepthook = lambda args: thread_failed(self.transport, args)
        self.thread = threading.Thread(target=self._watch, name="hpc_fl attendance", daemon=True)
        self.thread.start()

    def _uncaught(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if os.getpid() == self.process:
            leave_job(self.transport, self.transport, error)
        sys.__excepthook__(kind, error, trace)  # a forked child is not a rank

    def _watch(self) -> None:
        listening, heard = self.transport.concurrent, None
        while not self.over.wait(CHECK_INTERVAL):
            if os.getppid() != self._parent:
                with suppress(OSError):  # the output pipe may have closed with the launcher
                    print_and_log(
                        __name__,
                        logging.ERROR,
                        f"the process that started this rank, {self._parent}, is gone",
                    )
                os._exit(EXIT_FAILURE)
            if self.transport.concurrent and (dead := _dead_ranks(self.transport.comm)) != heard:
                report_dead_ranks(heard := dead or [])
            try:
                if listening:
                    self._report()
            except MPI.Exception:  # a rank has died, and MPI tells the ranks that wait for it
                listening = False

    def _report(self) -> None:
        """Send this rank's state to rank 0 if it changed. On rank 0, also receive and check the reports."""
        comm, state = self.transport.comm, self._longest_wait()
        if self.ended:
            state = {group: calls.collectives for group, calls in list(CALLS_BY_GROUP.items())}
        if state != self._reported:
            self._reported = state
            self._sent = [request for request in self._sent if not request.Test()]
            self._sent.append(comm.Isend(json.dumps(state).encode(), 0))
        if self.transport.rank == 0:
            status = MPI.Status()
            while comm.Iprobe(status=status):
                message, rank = bytearray(status.Get_count(MPI.BYTE)), status.Get_source()
                comm.Recv(message, rank)
                self._last_report = time.monotonic()
                self._reports.pop(rank, None)
                if (theirs := json.loads(message)) is not None:
                    wait_or_end = Wait(*theirs) if isinstance(theirs, list) else theirs
                    self._reports[rank] = self._last_report, wait_or_end
            self._check_reports()

    def _longest_wait(self) -> Wait | Ended | None:
        now, line = time.monotonic(), _script_line()
        waits = [
            Wait(call, line, calls.group, calls.collectives, calls.others)
            for calls in list(CALLS_BY_GROUP.values())
            if (call := calls.under_way) is not None
        ]
        self._since = {wait: self._since.get(wait, now) for wait in waits}
        longest = min(waits, key=self._since.__getitem__, default=None)
        return None if longest is None or now - self._since[longest] < REPORT_AFTER else longest

    def _check_reports(self) -> None:
        """End the job if a rank waits for one that has exited, and warn about long waits."""
        waits = {rank: state for rank, (_, state) in self._reports.items() if isinstance(state, Wait)}
        ended = {rank: state for rank, (_, state) in self._reports.items() if not isinstance(state, Wait)}
        if not waits:
            return
        now = time.monotonic()
        missed = {
            gone
            for rank, wait in waits.items()
            for gone, started in ended.items()
            if started.get(wait.group, wait.collectives) < wait.collectives
            and now - self._reports[rank][0] > _REPORT_GRACE
        }
        # Point-to-point calls cannot be matched by count, so a deadlock in them takes longer to confirm.
        stuck = len(self._reports) == self.transport.size and now - self._last_report > WARN_AFTER
        if missed or (ended and stuck):
            gone = format_ranks(sorted(missed or ended))
            text = f"{gone} ended, but others wait for it: {_describe_waits(waits)}; the job was ended"
            end_job(self.transport, text, EXIT_FAILURE)
        waited = REPORT_AFTER + now - min(self._reports[rank][0] for rank in waits)
        if waited >= self._warn_after:
            self._warn_after *= 2
            working = sorted(set(range(self.transport.size)) - set(self._reports))
            others = [f"{format_ranks(working)} not yet there"] if working else []
            others += [f"{format_ranks(sorted(ended))} ended"] if ended else []
            print_and_log(
                __name__,
                logging.WARNING,
                f"waiting for {waited:.0f} s: {'; '.join([_describe_waits(waits), *others])}",
            )


def _dead_ranks(comm: MPI.Comm) -> list[int] | None:
    """Return the world ranks that are known to have died, or None if the MPI library lacks ULFM."""
    try:
        with suppress(MPI.Exception):
            comm.Iprobe()  # MPI learns of failures only inside a call
        failed = comm.Get_failed()
    except NotImplementedError:
        return None
    return sorted(failed.Translate_ranks(range(failed.Get_size()), MPI.COMM_WORLD.Get_group()))


def _describe_waits(waits: dict[int, Wait]) -> str:
    """Format which ranks wait in which call."""
    places: dict[str, list[int]] = {}
    for rank, wait in sorted(waits.items()):
        where = f"{wait.call} ({wait.line}collective {wait.collectives} of its group)"
        places.setdefault(where, []).append(rank)
    said = [f"{format_ranks(ranks)} in {where}" for where, ranks in places.items()]
    return "; ".join(said[:_MAX_LISTED] + ["..."] * (len(said) > _MAX_LISTED))


def _script_line() -> str:
    """Return "file:line, " for the main thread's position in the user's script, or "" if there is none."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_globals.get("__name__") != "__main__":
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__package__"):  # python -m
        return ""
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}, "


_detectors: Final[list[StallDetector]] = []


def start_stall_detector(comm: MPI.Comm) -> CallCounters:
    """Start a stall detector for `comm` unless it has one. Every rank must call this.

    Returns the Calls in which the caller records calls that it makes on `comm` directly.
    """
    for detector in _detectors:
        if MPI.Comm.Compare(comm, detector.transport.comm) in (MPI.IDENT, MPI.CONGRUENT):
            return detector.transport.calls
    _detectors.append(StallDetector(comm))
    return _detectors[-1].transport.calls


@atexit.register
def _wait_at_exit() -> None:
    """Wait until all ranks exit. The handler of `liveness.sign_in` is registered later, so it runs first."""
    own = [detector for detector in _detectors if detector.process == os.getpid()]
    if not own or MPI.Is_finalized():
        return
    for detector in own:
        detector.ended = True
    with suppress(MPI.Exception):  # a rank has died: its launcher knows
        # Skip communicators with a dead rank, for which Open MPI would print an error.
        barriers = [
            comm.Ibarrier() for comm in (detector.transport.comm for detector in own) if not _dead_ranks(comm)
        ]
        while not MPI.Request.Testall(barriers):
            time.sleep(_POLL_SECONDS)
    for detector in own:
        detector.over.set()
        detector.thread.join()
