"""One rank's mailbox in a run over TLS. Each site has one connection to the lead, which relays messages.

::

    site A   --- outgoing TLS --->  lead  <--- outgoing TLS ---  site B
    rank 1                          rank 0                       rank 2
"""

from __future__ import annotations

import asyncio
import atexit
import threading
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from hpc_fl.comm.threads.hub import Hub, Key
from hpc_fl.errors import DeadRanksError, TransportError
from hpc_fl.sites.tls.connection import (
    MAX_MESSAGE,
    Backlog,
    Connection,
    Reservation,
    read_message,
)
from hpc_fl.sites.tls.messages import addressees
from hpc_fl.sites.tls.serialization import ProtocolError, header_size, pack_fields, unpack_fields

RETRY_SECONDS: Final = 2.0
"""Seconds between a site's attempts to reach the lead."""
CONNECT_TIMEOUT: Final = 20.0
"""Seconds after which an unanswered connection attempt, handshake, greeting or goodbye is given up."""
_OBJECT_BYTES: Final = 32
"""An upper estimate of the memory of the Python objects that one byte of a header describes."""

Say = Callable[[str], object]
RecordControl = Callable[[str, int], object]


class _Mailbox(defaultdict[Key, dict[int, object]]):
    """The hub's messages, each of which keeps its reservation until it has been read."""

    def __init__(self) -> None:
        super().__init__(dict)
        self.reservations: defaultdict[Key, list[Reservation]] = defaultdict(list)

    def __delitem__(self, key: Key) -> None:
        super().__delitem__(key)
        self.reservations.pop(key, None)


class RemoteHub(Hub, ABC):
    """A Hub that exchanges its messages with other processes over TLS, in a thread of its own.

    ``rank`` is this process's rank, ``who`` its name in messages, and ``names`` the names in the certificates
    of all ranks.
    """

    messages: _Mailbox
    who = ""
    lost = False
    """Whether a connection broke without any rank failing, so that all can reconnect and resume."""
    again = False
    """Whether all ranks should reconnect after a graceful stop, because an absent site has connected."""

    def __init__(self, timeout: float | None) -> None:
        super().__init__(timeout)
        self.messages = _Mailbox()
        self.rank = self.size = 0
        self.names: list[str] = []
        self.closed = False
        self._left: dict[int, str] = {}
        self._control: list[tuple[str, int]] = []
        self._record_control: RecordControl = lambda *sent: self._control.append(sent)
        self._control_lock = threading.RLock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="hpc_fl tls", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # The other ranks then do not wait for this one.

    def _await[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the connection thread and wait for it."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function in the connection thread, unless the hub is closed."""
        with self.changed:
            if not self.closed:
                self._loop.call_soon_threadsafe(function, *arguments)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task, and keep the reference that the event loop does not keep."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def watch_control(self, record: RecordControl) -> None:
        """Call ``record(name, nbytes)`` for each control message that this site has sent or will send."""
        with self._control_lock:
            self._record_control = record
            while self._control:
                record(*self._control.pop(0))

    def note_control(self, name: str, nbytes: int) -> None:
        """Report a message that does not pass through the transport's callers, for the audit log."""
        with self._control_lock:
            self._record_control(name, nbytes)

    @abstractmethod
    def _write(self, ranks: Sequence[int], message: bytes) -> None:
        """Send a serialised message to these ranks. Runs in the connection thread."""

    def _send_data(self, key: Key, rank: int, body: object) -> None:
        """Send the message of the group's ``rank`` to its other addressees. ``key[0]`` names the group."""
        if others := addressees(key, self.members[key[0]], self.rank):
            message = pack_fields(to=others, key=key, rank=rank, body=body)
            if len(message) > MAX_MESSAGE:
                raise TransportError(
                    f"a message of {len(message):,} bytes is above the limit of {MAX_MESSAGE:,} over TLS: "
                    "compress the updates with exchange.codec, train fewer parameters, or use MPI"
                )
            self._soon(self._write, others, message)

    def receivers(self, ranks: Sequence[int]) -> int:
        return 1  # Only this rank reads this mailbox.

    def put(self, key: Key, rank: int, message: object) -> None:
        self._send_data(key, rank, message)
        # No rank is -1, so this asks whether the message is also for its own sender.
        if self.rank in addressees(key, self.members[key[0]], sender=-1):
            super().put(key, rank, message)

    def living(self, key: Key, rank: int, message: Any) -> dict[int, Any]:
        self._send_data(key, rank, message)
        return super().living(key, rank, message)

    def ready(self, key: Key, ranks: Sequence[int]) -> bool:
        try:
            return super().ready(key, ranks)
        except DeadRanksError as error:
            if key[0] in self.revoked:
                raise
            # Here a rank counts as dead once it has closed its connection. Name one that is still awaited.
            members = self.members[key[0]]
            posted = self.messages[key]
            gone = next(members[rank] for rank in ranks if rank in error.ranks and rank not in posted)
            raise TransportError(f"{self._left[gone]} has ended before the others") from None

    def _mark_left(self, name: str, ranks: Sequence[int]) -> None:
        """Make the waits for further messages of these ranks fail, because ``name`` has closed."""
        with self.changed:
            self._left = dict.fromkeys(ranks, name) | self._left
            self.dead.update(ranks)
            self.changed.notify_all()

    def fail(self, why: str, *, code: int | None = None) -> None:
        """End the run at all ranks.

        Args:
            why: The error of this rank's waits. It is not sent, because it may quote data.
            code: This process's exit code, which the other ranks are told.
        """
        with self.changed:
            first = self.failure is None and not self.closed
            super().fail(why)
        if first:
            self._announce_failure(code)

    def _fail_here(self, why: str, *, lost: bool = False) -> bool:
        """Fail this rank's waits without telling the others. Returns whether this is the first failure."""
        with self.changed:
            first = self.failure is None and not self.closed
            if first:
                self.lost = lost
                super().fail(why)
            return first

    @abstractmethod
    def _announce_failure(self, code: int | None) -> None:
        """Tell the other ranks that this one has failed."""

    async def _receive(
        self, connection: Connection, backlog: Backlog
    ) -> tuple[dict[str, Any], bytearray, Reservation]:
        """Read the next message, and return its fields, its bytes and its share of the backlog."""
        reservation = Reservation(backlog)
        message = await read_message(connection.reader, MAX_MESSAGE, reservation)
        fields = unpack_fields(message)
        reservation.grow(_OBJECT_BYTES * header_size(message))
        return fields, message, reservation

    def _deliver(self, fields: dict[str, Any], reservation: Reservation) -> None:
        """Put a checked data message into the mailbox."""
        key = fields["key"]
        rank = fields["rank"]
        with self.changed:
            if key[0] not in self.revoked:
                if rank in self.messages[key]:
                    raise ProtocolError("a second message for one operation")
                self.messages[key][rank] = fields["body"]
                self.messages.reservations[key].append(reservation)
                self.changed.notify_all()

    def close(self) -> None:
        """Flush and close the connections, and end the connection thread. Further calls do nothing."""
        with self.changed:
            if self.closed:
                return
            super().fail("the connections are closed")
            self.closed = True
        atexit.unregister(self.close)
        try:
            self._await(self._shut_down())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _shut_down(self) -> None:
        try:
            await self._close_connections()
        finally:
            while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.sleep(0)  # An aborted transport closes its socket in the loop's next pass.

    @abstractmethod
    async def _close_connections(self) -> None:
        """Say goodbye on every connection and close it."""


def describe_break(error: BaseException) -> str:
    """Say in a few words why a connection ended."""
    if isinstance(error, EOFError):
        return "closed by the other end"
    return str(error) or type(error).__name__
