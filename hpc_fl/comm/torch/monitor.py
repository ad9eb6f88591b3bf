"""Failure handling for ranks that torch.distributed connects, which has no counterpart of MPI_Abort.

Every rank keeps a TCP connection to a coordinator thread on rank 0, and exits when that connection closes,
although not in the middle of a script's signal handler. The messages are lines of JSON::

    rank -> coordinator   {"state": ...}            where the rank waits, or that it has ended (comm.stalls)
                          {"claim": code}           the rank has failed, and wants to print its error
    coordinator -> ranks  {"failed": [rank, code]}  this rank failed first, so all others stay silent
                          {"release": true}         ranks that have ended may exit

One failure causes errors on the ranks that communicate with the failed one. The claim keeps those off the
screen. gloo cannot carry these messages, because it stops working when a rank is lost.
"""

import atexit
import json
import multiprocessing
import os
import selectors
import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.util import Finalize
from typing import Any, Final, NoReturn

from hpc_fl.comm import exits, stalls
from hpc_fl.comm.guard import BEFORE_REPORT, print_failure
from hpc_fl.comm.launch.liveness import let_mpirun_read
from hpc_fl.comm.torch.signal_handlers import wait_for_handlers
from hpc_fl.errors import EXIT_FAILURE

_ANSWER_SECONDS: Final = 10.0
"""How long a failed rank waits for the coordinator before it prints its error regardless."""
_HEAD_START_SECONDS: Final = 2.0
"""The time that one rank gets to print or exit, before the exit of others makes the launcher kill it."""
_KEEPALIVE: Final = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 6}
"""A host that has lost its power or its network closes no connection. It is noticed after two minutes."""
_LONGEST_LINE: Final = 256 << 20
"""The longest message, a rank's last report, takes about 40 bytes for each group that the rank has had."""


class Channel:
    """A connection that carries lines of JSON."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.closed = False
        self.ending = "died: it was killed or crashed"
        """What has happened to the other side, once the channel is `closed`."""
        self._received = bytearray()
        self._sending = threading.Lock()
        connection.settimeout(None)
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
        # A forked child, such as a DataLoader's worker, would keep the connection of a dead rank open.
        os.register_at_fork(after_in_child=connection.close)

    def send(self, **message: object) -> None:
        """Send a message. If the connection is lost, `receive` finds that out."""
        with self._sending, suppress(OSError):
            self.connection.sendall(f"{json.dumps(message)}\n".encode())

    def receive(self) -> list[dict[str, Any]]:
        """Return the messages that have arrived on a readable connection, or set `closed`."""
        data = b""
        with suppress(OSError):
            data = self.connection.recv(1 << 16)
        self.closed = not data
        self._received += data
        lines: list[bytearray] = []
        if b"\n" in data:
            *lines, self._received = self._received.split(b"\n")
        with suppress(ValueError):
            # Every line must begin a JSON object, the unfinished one too. An empty one passes this test.
            are_objects = all(line[:1] in b"{" for line in (*lines, self._received))
            if are_objects and len(self._received) <= _LONGEST_LINE:
                return list(map(json.loads, lines))
        self.closed = True
        self.ending = "sent a corrupt message: check the network"
        return []

    def end(self) -> None:
        """Close the connection after the messages that were sent."""
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_WR)


class Coordinator:
    """The thread on rank 0 that decides which rank failed first. `channels` lead to the ranks, in order."""

    def __init__(self, channels: Sequence[Channel]) -> None:
        self._channels = channels
        self._reports = stalls.Reports(len(channels), stalls.WARN_AFTER)
        threading.Thread(target=self._run, name="hpc_fl coordinator", daemon=True).start()

    def _run(self) -> None:
        if not self._watch():
            self._broadcast(release=True)
            return
        for channel in reversed(self._channels):  # Each rank's monitor then ends its process.
            channel.end()

    def _watch(self) -> bool:
        """Return True when the job has failed and must end, or False when all ranks have ended."""
        selector = selectors.DefaultSelector()
        for rank, channel in enumerate(self._channels):
            selector.register(channel.connection, selectors.EVENT_READ, rank)
        first: tuple[int, int] | None = None  # the rank that claimed a failure first, and its exit code
        while not self._reports.all_ended():
            for key, _ in selector.select(stalls.CHECK_INTERVAL):
                rank = key.data
                channel = self._channels[key.data]
                for message in channel.receive():
                    if "state" in message:
                        self._reports.add(rank, message["state"])
                    elif first is None:
                        first = (rank, message["claim"])
                        self._broadcast(failed=first)
                if channel.closed:
                    selector.unregister(channel.connection)
                    if first is None:
                        self._announce(f"rank {rank} {channel.ending}; the job was ended\n")
                    # After a claim, the job lasts until the claiming rank has printed its error and exited.
                    if first is None or first[0] == rank:
                        return True
            if first is None and (deadlock := self._reports.check()):
                self._announce(f"{deadlock}\n")
                # mp.spawn shows the exception of the process that exits first.
                self._broadcast(release=True)
                time.sleep(_HEAD_START_SECONDS)
                return True
        return False

    def _announce(self, text: str) -> None:
        self._broadcast(failed=(None, EXIT_FAILURE))
        _print_once(text)

    def _broadcast(self, **message: object) -> None:
        # Rank 0 comes last, because its process may exit at once, and this thread with it.
        for channel in reversed(self._channels):
            channel.send(**message)


class Monitor:
    """The thread that reports this rank's state over `channel`, and ends the process when the job has failed.

    With `follows_parent`, the process also exits when the launcher that started it is gone.
    """

    def __init__(self, rank: int, channel: Channel, *, follows_parent: bool) -> None:
        self.rank = rank
        self.channel = channel
        self.state = stalls.RankState()
        self.first: tuple[int | None, int] | None = None
        """The rank that failed first (None if the coordinator found the failure), and the job's exit code."""
        self.decided = threading.Event()
        self.released = threading.Event()
        self._parent = os.getppid() if follows_parent else None
        self._reporting = threading.Lock()
        if not _monitors:
            _watch_process()
        _monitors.append(self)
        threading.Thread(target=self._run, name="hpc_fl monitor", daemon=True).start()

    def report(self) -> None:
        """Send this rank's state if it has changed."""
        with self._reporting:
            if self.state.changed():
                self.channel.send(state=self.state.reported)

    def _run(self) -> None:
        selector = selectors.DefaultSelector()
        selector.register(self.channel.connection, selectors.EVENT_READ)
        while not self.channel.closed:
            if selector.select(stalls.CHECK_INTERVAL):
                for message in self.channel.receive():
                    if "failed" in message:
                        self.first = tuple(message["failed"])
                        self.decided.set()
                        continue
                    self.released.set()  # The only other message is "release".
                    if self.first is None:
                        return
            if self._parent is not None:
                stalls.exit_if_orphaned(self._parent)
            self.report()

        # The connection to the coordinator has closed, so the job has failed.
        if self.first is None:
            self.first = None, EXIT_FAILURE
            self.decided.set()
            if self.rank == 1:  # Rank 0 is gone, so rank 1 reports that, and the others give it time.
                _print_once(f"rank 0 {self.channel.ending}; the job was ended\n", besides=self)
            else:
                time.sleep(_HEAD_START_SECONDS)
        wait_for_handlers(_script_ended)
        exit_now(EXIT_FAILURE)


_monitors: Final[list[Monitor]] = []
"""One monitor for each set of ranks with which this process communicates."""
_failing: Final = threading.Lock()
_script_ended: Final = threading.Event()
"""Set when the main thread has failed or exits."""


def _watch_process() -> None:
    BEFORE_REPORT.append(_wait_for_turn)
    os.register_at_fork(after_in_child=_monitors.clear)
    if multiprocessing.parent_process() is not None:  # a forked process runs no atexit handlers
        Finalize(None, _wait_at_exit, exitpriority=0)


def _print_once(text: str, besides: Monitor | None = None) -> None:
    """Print why the job ends, unless a rank is known to print its own error."""
    if all(
        monitor.first is None or monitor.first[0] is None for monitor in _monitors if monitor is not besides
    ):
        print_failure(text, EXIT_FAILURE)


def _wait_for_turn(code: int) -> None:
    """Return if this thread is the first of the job to fail. Otherwise wait for the end of the job."""
    active = [monitor for monitor in _monitors if monitor.first is not None or not monitor.released.is_set()]
    if not active:
        return
    if threading.current_thread() is threading.main_thread():
        _script_ended.set()
    if _failing.acquire(blocking=False):  # It is never released, so only one thread of a process claims.
        for monitor in active:
            monitor.channel.send(claim=code)
        oldest = active[0]
        if not oldest.decided.wait(_ANSWER_SECONDS) or oldest.first == (oldest.rank, code):
            return

    # Another rank or thread prints its error. The monitor normally ends this process during the sleep.
    time.sleep(_ANSWER_SECONDS)
    wait_for_handlers(_script_ended)
    exit_now(code)


def exit_now(code: int) -> NoReturn:
    """End this process at once, with the exit code of the job's first failure if known, or else `code`."""
    with suppress(OSError, ValueError):  # the script may have closed its output
        sys.stdout.flush()
        let_mpirun_read()
    known_codes = (monitor.first[1] for monitor in _monitors if monitor.first is not None)
    os._exit(next(known_codes, code))


def wait_first_at_exit() -> None:
    """Make the wait for all ranks precede the exit handlers that exist now, which close the connections."""
    atexit.unregister(_wait_at_exit)
    atexit.register(_wait_at_exit)


def _wait_at_exit() -> None:
    """Wait until all ranks exit. The others may still need this rank's messages, and rank 0's store."""
    _script_ended.set()
    for monitor in _monitors:
        monitor.state.ended = True
        monitor.report()
    for monitor in _monitors:
        if not monitor.released.wait(exits.ALONE_AFTER):
            exits.exits_alone()
        monitor.released.wait()
