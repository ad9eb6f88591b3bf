"""Find ranks that wait for ever: who waits for whom, who has ended, and whose launcher is gone.

On each rank a thread looks once a second whether the process has been in one call of a transport for some
time, and reports that to rank 0, whose thread compares the reports:

    rank 0   waits in allreduce, the 101st collective of its group --.
    rank 1   has ended, after 100 of them ----------------------------+--> nobody will come: end the job
    rank 2   reports nothing: it computes ---------------------------'

A rank that comes to its end goes on reporting until all have come to theirs: MPI_Finalize would wait as well.
"""

import atexit
import json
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
from hpc_fl.comm.transport import KNOWN, Calls
from hpc_fl.errors import EXIT_FAILURE
from hpc_fl.launch.liveness import named, sign_lost
from hpc_fl.telemetry.track import say

GLANCE: Final = 1.0
WAITS: Final = 5.0
"""Seconds in one call after which a rank reports that it waits."""
SAY_AFTER: Final = 30.0
"""Seconds of waiting after which a line is printed; the next one after twice as many, and so on."""
_ALL_HEARD: Final = 2.0
"""Seconds within which all ranks that wait in one call report so."""
_NAP: Final = 0.005
_NAMED: Final = 8


class Wait(NamedTuple):
    """A call that blocks, the line of the user's script if there is one, and the facts of its Calls."""

    call: str
    line: str
    group: str
    collectives: int
    others: int


Ended: TypeAlias = dict[str, int]
"""The collectives that a rank had started when it ended, by group."""


class StallDetector:
    """The watch over the ranks of `comm`, from now to the end of this process. Making one is collective.

    An uncaught exception in this process ends the job, as within `guard`, and so does a rank that has ended
    while others wait for it. The death of the launcher ends this process within about a second: Open MPI 5.0
    leaves its ranks behind. (The kernel's own way, PR_SET_PDEATHSIG, follows the thread that forked the rank,
    and mpirun forks in threads that end before it does.) Without MPI_THREAD_MULTIPLE nobody hears of waits.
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
        self._say_after = SAY_AFTER
        sys.excepthook = self._uncaught
        threading.excepthook = lambda args: thread_failed(self.transport, args)
        self.thread = threading.Thread(target=self._watch, name="hpc_fl attendance", daemon=True)
        self.thread.start()

    def _uncaught(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if os.getpid() == self.process:
            leave_job(self.transport, self.transport, error)
        sys.__excepthook__(kind, error, trace)  # in a forked child, which is no rank

    def _watch(self) -> None:
        listening, heard = self.transport.concurrent, None
        while not self.over.wait(GLANCE):
            if os.getppid() != self._parent:
                with suppress(OSError):  # whoever read the output may be gone with the launcher
                    say(f"the process that started this rank, {self._parent}, is gone")
                os._exit(EXIT_FAILURE)
            if self.transport.concurrent and (dead := _dead(self.transport.comm)) != heard:
                sign_lost(heard := dead or [])
            try:
                if listening:
                    self._report()
            except MPI.Exception:  # a rank has died, and those who need it hear so from MPI
                listening = False

    def _report(self) -> None:
        """Report to rank 0 what is new here; on rank 0 receive the reports, and act."""
        comm, state = self.transport.comm, self._longest_wait()
        if self.ended:
            state = {group: calls.collectives for group, calls in list(KNOWN.items())}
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
            self._judge()

    def _longest_wait(self) -> Wait | Ended | None:
        now, line = time.monotonic(), _line()
        waits = [
            Wait(call, line, calls.group, calls.collectives, calls.others)
            for calls in list(KNOWN.values())
            if (call := calls.under_way) is not None
        ]
        self._since = {wait: self._since.get(wait, now) for wait in waits}
        longest = min(waits, key=self._since.__getitem__, default=None)
        return None if longest is None or now - self._since[longest] < WAITS else longest

    def _judge(self) -> None:
        """End the job where a rank waits for one that has ended; print a line about long waits."""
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
            and now - self._reports[rank][0] > _ALL_HEARD
        }
        # Messages are not counted: there it takes longer to be sure that nothing moves any more.
        stuck = len(self._reports) == self.transport.size and now - self._last_report > SAY_AFTER
        if missed or (ended and stuck):
            gone = named(sorted(missed or ended))
            text = f"{gone} ended, but others wait for it: {_places(waits)}; the job was ended"
            end_job(self.transport, text, EXIT_FAILURE)
        waited = WAITS + now - min(self._reports[rank][0] for rank in waits)
        if waited >= self._say_after:
            self._say_after *= 2
            working = sorted(set(range(self.transport.size)) - set(self._reports))
            others = [f"{named(working)} not yet there"] if working else []
            others += [f"{named(sorted(ended))} ended"] if ended else []
            say(f"waiting for {waited:.0f} s: {'; '.join([_places(waits), *others])}")


def _dead(comm: MPI.Comm) -> list[int] | None:
    """The ranks of the whole job that are known to have died; None for an MPI without ULFM."""
    try:
        with suppress(MPI.Exception):
            comm.Iprobe()  # MPI takes in the news while it is in a call
        failed = comm.Get_failed()
    except NotImplementedError:
        return None
    return sorted(failed.Translate_ranks(range(failed.Get_size()), MPI.COMM_WORLD.Get_group()))


def _places(waits: dict[int, Wait]) -> str:
    """Which ranks wait in which call, for people."""
    places: dict[str, list[int]] = {}
    for rank, wait in sorted(waits.items()):
        where = f"{wait.call} ({wait.line}collective {wait.collectives} of its group)"
        places.setdefault(where, []).append(rank)
    said = [f"{named(ranks)} in {where}" for where, ranks in places.items()]
    return "; ".join(said[:_NAMED] + ["..."] * (len(said) > _NAMED))


def _line() -> str:
    """Where the main thread is in the user's script, if it runs one."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_globals.get("__name__") != "__main__":
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__package__"):  # python -m
        return ""
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}, "


_watches: Final[list[StallDetector]] = []


def attend(comm: MPI.Comm) -> Calls:
    """Watch over the ranks of `comm` from now on (collective); for calls made on `comm` itself."""
    for watch in _watches:
        if MPI.Comm.Compare(comm, watch.transport.comm) in (MPI.IDENT, MPI.CONGRUENT):
            return watch.transport.calls
    _watches.append(StallDetector(comm))
    return _watches[-1].transport.calls


@atexit.register
def _leave() -> None:
    """Wait for the other ranks' end. What is registered later comes before this: liveness.sign_in."""
    here = [watch for watch in _watches if watch.process == os.getpid()]
    if not here or MPI.Is_finalized():
        return
    for watch in here:
        watch.ended = True
    with suppress(MPI.Exception):  # a rank has died: its launcher knows
        # Open MPI writes a line of its own where a rank is known to be missing.
        under_way = [comm.Ibarrier() for comm in (watch.transport.comm for watch in here) if not _dead(comm)]
        while not MPI.Request.Testall(under_way):
            time.sleep(_NAP)
    for watch in here:
        watch.over.set()
        watch.thread.join()
