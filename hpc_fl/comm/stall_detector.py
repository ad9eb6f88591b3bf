"""Detection of stalled MPI ranks, of ranks that exited early, and of a launcher that has died.

The ranks send the reports of :mod:`hpc_fl.comm.stalls` to rank 0. A rank that exits or ends MPI keeps
reporting until all ranks do. MPI_Finalize would block for as long.
"""

import atexit
import json
import os
import threading
import time
from contextlib import suppress
from typing import Final

from mpi4py import MPI

from hpc_fl.comm import exits
from hpc_fl.comm.guard import end_job, end_job_on_uncaught_errors
from hpc_fl.comm.launch.liveness import report_dead_ranks
from hpc_fl.comm.mpi.transport import AGREEMENT_LOCK, MpiTransport
from hpc_fl.comm.stalls import CHECK_INTERVAL, REPORT_AFTER, WARN_AFTER, RankState, Reports, exit_if_orphaned
from hpc_fl.comm.transport import CallCounters
from hpc_fl.errors import EXIT_FAILURE

__all__ = ["CHECK_INTERVAL", "REPORT_AFTER", "WARN_AFTER", "StallDetector", "start_stall_detector"]

_POLL_SECONDS: Final = 0.005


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
        self.process = os.getpid()
        self._parent = os.getppid()
        self.state = RankState()
        self.over = threading.Event()
        self._sent: list[MPI.Request] = []
        self._dead: list[int] | None = None
        self._listening = self.transport.concurrent
        self._reports = Reports(self.transport.size, WARN_AFTER)
        # On one communicator, a failing rank's vote would meet the barrier of a rank that has exited.
        end_job_on_uncaught_errors(self.transport.dup())
        self.thread = threading.Thread(target=self._watch, name="hpc_fl attendance", daemon=True)
        self.thread.start()

    def _watch(self) -> None:
        while not self.over.wait(CHECK_INTERVAL):
            self.check()

    def check(self) -> None:
        """Exit if the launcher has died, and report the dead ranks and this rank's state."""
        exit_if_orphaned(self._parent)
        with AGREEMENT_LOCK:
            if self.transport.concurrent and (dead := _dead_ranks(self.transport.comm)) != self._dead:
                self._dead = dead or []
                report_dead_ranks(self._dead)
            try:
                if self._listening:
                    self._report()
            except MPI.Exception:  # a rank has died, and MPI tells the ranks that wait for it
                self._listening = False

    def _report(self) -> None:
        """Send this rank's state to rank 0 if it changed. On rank 0, also receive and check the reports."""
        comm = self.transport.comm
        if self.state.changed():
            self._sent = [request for request in self._sent if not request.Test()]
            self._sent.append(comm.Isend(json.dumps(self.state.reported).encode(), 0))
        if self.transport.rank == 0:
            status = MPI.Status()
            while comm.Iprobe(status=status):
                message = bytearray(status.Get_count(MPI.BYTE))
                rank = status.Get_source()
                comm.Recv(message, rank)
                self._reports.add(rank, json.loads(message))
            if deadlock := self._reports.check():
                end_job(self.transport, deadlock, EXIT_FAILURE)


def _dead_ranks(comm: MPI.Comm) -> list[int] | None:
    """Return the world ranks that are known to have died, or None if the MPI library lacks ULFM."""
    try:
        with suppress(MPI.Exception):
            comm.Iprobe()  # MPI learns of failures only inside a call
        failed = comm.Get_failed()
    except NotImplementedError:
        return None
    return sorted(failed.Translate_ranks(range(failed.Get_size()), MPI.COMM_WORLD.Get_group()))


_detectors: Final[list[StallDetector]] = []


def start_stall_detector(comm: MPI.Comm) -> CallCounters:
    """Start a stall detector for `comm` unless it has one. Every rank must call this.

    Returns the CallCounters in which the caller records calls that it makes on `comm` directly.
    """
    for detector in _detectors:
        if MPI.Comm.Compare(comm, detector.transport.comm) in (MPI.IDENT, MPI.CONGRUENT):
            return detector.transport.calls
    _detectors.append(StallDetector(comm))
    return _detectors[-1].transport.calls


@atexit.register
def _wait_at_exit() -> None:
    """Wait until all ranks exit. The handler of `liveness.sign_in` is registered later, so it runs first."""
    detectors = [detector for detector in _detectors if detector.process == os.getpid()]
    if not detectors or MPI.Is_finalized():
        return
    _detectors.clear()  # An exit handler of the script may still call MPI.Finalize().
    for detector in detectors:
        # This thread takes over, because MPICH no longer guards against a second one inside MPI_Finalize.
        detector.over.set()
        detector.thread.join()
        detector.state.ended = True

    with suppress(MPI.Exception):  # a rank has died: its launcher knows
        # Skip communicators with a dead rank, for which Open MPI would print an error.
        comms = (detector.transport.comm for detector in detectors)
        barriers = [comm.Ibarrier() for comm in comms if not _dead_ranks(comm)]

        # While the barriers are incomplete, do the work of the detectors' stopped threads.
        began = checked = time.monotonic()
        while not MPI.Request.Testall(barriers):
            if (now := time.monotonic()) > began + exits.ALONE_AFTER:
                exits.exits_alone()
            if now > checked + CHECK_INTERVAL:
                checked = now
                for detector in detectors:
                    detector.check()
            time.sleep(_POLL_SECONDS)


exits.BEFORE_MPI_ENDS.append(_wait_at_exit)
