"""The launcher's part of an elastic run: it holds the store, reads the heartbeats and announces generations.

The coordinator takes no part in training and holds no training state. It is not replicated: workers that lose
it save the last committed round and stop.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from queue import SimpleQueue
from typing import Final, NamedTuple, Self

from torch._C._distributed_c10d import TCPStore

from hpc_fl.comm.membership_protocol import ANNOUNCEMENT_KEY, BEAT, VERSION_KEY, Rules, Status, status_key
from hpc_fl.comm.torch.addresses import family_of
from hpc_fl.comm.torch.rendezvous import serve_store
from hpc_fl.elastic.membership.admission import Admission, Connection
from hpc_fl.elastic.membership.group import Group, Peer, RunEnd
from hpc_fl.elastic.membership.pings import Pings
from hpc_fl.errors import EXIT_FAILURE, EXIT_RESUME, ConfigError

_EAGER_SECONDS: Final = 0.005
"""The time between two readings of the heartbeats just after a generation has ended."""


class _Meeting(NamedTuple):
    """The store at which the workers of one generation find each other."""

    generation: int
    store: TCPStore


class Coordinator:
    """Coordinates the workers of one run, in a thread of its own, until it is closed.

    Args:
        address: The address on which the workers reach this process.
        ranks: The number of workers that found the run. They have the slots 0 to ``ranks`` - 1.
        rules: The limits of the run.
        say: Receives a line for the user about each change of the group.
        spares: The number of spares that start with the initial workers, in the next slots.

    Attributes:
        ticket: Admits workers to the run.
        code: The run's exit code, or None while it lasts.
        contacted: Whether any worker has been admitted.
        has_committed: Whether any worker has committed a state.
        lost: Once the run has ended, the slots of the workers that were silent or hung then.
        present: Once the run has ended, the slots of the other workers that were connected until then.

    Raises:
        ConfigError: If this host cannot listen on ``address``, or ``ranks`` is below the rules' minimum.

    Example:
        ```python
        with Coordinator("127.0.0.1", ranks=2) as coordinator:
            environments = [os.environ | coordinator.ticket.environment(slot) for slot in range(2)]
            for worker in [subprocess.Popen(command, env=env) for env in environments]:
                worker.wait()
        ```
    """

    def __init__(
        self,
        address: str,
        ranks: int,
        rules: Rules | None = None,
        say: Callable[[str], None] = print,
        *,
        spares: int = 0,
    ) -> None:
        self._address = address
        self._ranks = ranks
        self._rules = rules or Rules()
        self._say = say
        if self._rules.min_ranks > ranks:
            raise ConfigError(
                f"elastic.min_ranks: got {self._rules.min_ranks}, but the run starts with {ranks} ranks. "
                "Lower it, or start more ranks."
            )
        try:
            self._store = serve_store(address)
            welcome = {"rules": asdict(self._rules), "store": self._store.port}
            self._admission = Admission(address, welcome, ranks, say)
            self._pings = Pings(None, socket.socket(family_of(address), socket.SOCK_DGRAM))
            self._pings.socket.bind((address, 0))
        except OSError as error:
            raise ConfigError(
                f"the launcher cannot listen on {address} ({error.strerror}). Set comm.interface to a "
                "network that all hosts share."
            ) from None
        self.ticket = self._admission.ticket
        self.code: int | None = None
        self.contacted = False
        self.lost = set[int]()
        self.present = set[int]()
        self.has_committed = False
        self._group = Group(ranks, self._rules, say, spares)
        self._connections: dict[int, Connection] = {}
        self._meeting: _Meeting | None = None
        """The running generation, and the store in which its workers meet."""
        self._published = self._group.announcement
        self._version = 0
        self._exits: SimpleQueue[tuple[int, int]] = SimpleQueue()
        self._stop: str | None = None
        self._closing = threading.Event()
        self._write_announcement()
        self._thread = threading.Thread(target=self._serve, name="hpc_fl coordinator", daemon=True)
        self._thread.start()

    def exited(self, slot: int, code: int) -> None:
        """Report that the process of a slot has exited. ``code`` is negative for a signal."""
        self._exits.put((slot, code))

    def stop(self, reason: str) -> None:
        """Ask the workers to write a checkpoint and stop at their next commit. Safe in a signal handler."""
        self._stop = self._stop or reason

    def close(self) -> None:
        """Stop coordinating and free the store. Workers that still train save their state and stop."""
        self._closing.set()
        self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _serve(self) -> None:
        """Poll the connections and decide, until the run ends. ``clock`` is the coordinator's own time."""
        clock = 0.0
        last_tick = time.monotonic()
        broken_at = 0.0
        try:
            while self.code is None and not self._closing.is_set():
                if not self._group.announcement.broken:
                    broken_at = clock
                # Poll quickly in the first second after a generation has ended, so that regrouping is fast.
                eager = self._group.announcement.broken and clock - broken_at < 1
                admitted = self._admission.poll(_EAGER_SECONDS if eager else self._rules.interval / 2)

                # The time for which this process was suspended must not count as the workers' silence.
                now = time.monotonic()
                clock = clock + min(now - last_tick, self._rules.interval + BEAT)
                last_tick = now
                self._step(admitted, clock)
            self._closing.wait()  # After the run's end, the store stays open until close().
        finally:
            self.code = EXIT_FAILURE if self.code is None else self.code
            self._admission.close()
            self._pings.socket.close()
            self._meeting = None
            del self._store

    def _step(self, admitted: list[Connection], now: float) -> None:
        group = self._group
        for connection in admitted:
            assert connection.contact is not None
            id_ = connection.contact.id
            self._connections[id_] = connection
            self.contacted = True
            group.peers[id_] = Peer(connection.contact, connection.slot, connection.spare, heard=now)

        self._read_heartbeats(now)
        self._ping_late_workers(now)
        self._read_exits()
        exit_codes = [
            connection.finished
            for connection in self._connections.values()
            if connection.finished is not None
        ]
        if not exit_codes:  # Once a worker has reported the run's end, a closed connection is no loss.
            self._forget_closed()

        group.announcement = replace(group.announcement, stop=self._stop)
        if self._stop and not self.has_committed:
            group.end = RunEnd(EXIT_RESUME, f"stopped by {self._stop} before the first round")
        if exit_codes:
            self._end(exit_codes[0], reason="", finished=True)
            return

        # Decisions begin with the first contact, or once every process that could make one has exited.
        if group.end is None and (self.contacted or not group.starters):
            group.decide(now)
        if group.end is not None:
            self._say(group.end.reason)
            self._end(*group.end, finished=False)
        else:
            self._send_away()
            self._publish()

    def _read_heartbeats(self, now: float) -> None:
        """Read every worker's status. Its key is created when the roster first names the worker."""
        ids = [contact.id for contact in self._published.roster if contact.id in self._group.peers]
        texts = self._store.multi_get([status_key(id_) for id_ in ids]) if ids else []
        for id_, text in zip(ids, texts, strict=True):
            status = Status(**json.loads(text))
            self._group.hear(id_, status, now)
            self.has_committed = self.has_committed or status.committed > 0

    def _ping_late_workers(self, now: float) -> None:
        """Tell busy workers from lost ones. A call that holds the interpreter lock stops the heartbeat."""
        peers = self._group.peers
        late = now - 2 * self._rules.interval
        self._pings.follow(self._published.roster)
        self._pings.receive(now)
        for id_ in self._pings.answered.keys() & peers.keys():
            peers[id_].answered = self._pings.answered[id_]
        self._pings.ping(now, (id_ for id_, peer in peers.items() if max(peer.heard, peer.answered) < late))

    def _read_exits(self) -> None:
        """Apply the exits of processes that the launcher has reported through :meth:`exited`."""
        group = self._group
        while not self._exits.empty():
            slot, code = self._exits.get()
            if code == EXIT_FAILURE:
                group.failed.add(slot)
            for connection in self._connections.values():
                # A worker that exits normally has sent its last message, which may not have been read yet.
                if connection.slot == slot and code < 0:
                    self._admission.drop(connection)
            if not group.announcement.generation:
                group.lost_at_start.add(slot)
                # Shells report a signal as 128 + N, and ssh fails with 255.
                if slot < self._ranks and code != EXIT_RESUME and (0 < code <= 128 or code == 255):
                    group.end = RunEnd(code, f"worker{slot} exited with code {code} before the run began")

    def _forget_closed(self) -> None:
        for id_ in [id_ for id_, connection in self._connections.items() if connection.closed]:
            del self._connections[id_], self._group.peers[id_]
            self._store.delete_key(status_key(id_))

    def _send_away(self) -> None:
        while self._group.refused:
            id_, problem = self._group.refused.popitem()
            reason = f"{self._group.peers[id_].contact.name} was refused: {problem}"
            self._say(reason)
            self._connections[id_].send(end=EXIT_FAILURE, reason=reason, finished=False)
            self._admission.drop(self._connections[id_])

    def _publish(self) -> None:
        """Write the announcement if it has changed. Each generation meets in a store of its own.

        Closing that store frees its keys, and wakes the workers that wait in it for a dead one.
        """
        current = self._group.announcement
        if current.broken:
            self._meeting = None
        elif self._meeting is None or self._meeting.generation != current.generation:
            self._meeting = _Meeting(current.generation, serve_store(self._address))

        roster = [peer.contact for peer in self._group.peers.values()]
        current = replace(current, roster=roster, port=self._meeting.store.port if self._meeting else 0)
        if current != self._published:
            for contact in set(roster).difference(self._published.roster):
                # Create the key unless the worker has done so, because reading a missing key would block.
                self._store.compare_set(status_key(contact.id), "", json.dumps(asdict(Status())))
            self._published = current
            self._write_announcement()

    def _write_announcement(self) -> None:
        self._version += 1
        self._store.set(ANNOUNCEMENT_KEY, self._published.encode())
        self._store.set(VERSION_KEY, str(self._version))

    def _end(self, code: int, reason: str, *, finished: bool) -> None:
        for connection in self._connections.values():
            connection.send(end=code, reason=reason, finished=finished)
        self._admission.stop_listening()
        self.lost = {peer.slot for peer in self._group.unresponsive() if peer.slot is not None}
        slots = {connection.slot for connection in self._connections.values() if connection.slot is not None}
        self.present = slots - self.lost
        self.code = code
