"""One rank's mailbox in a run over TLS. Each site has one connection to the lead, which relays messages.

::

    site A   --- outgoing TLS --->  lead  <--- outgoing TLS ---  site B
    rank 1                          rank 0                       rank 2
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Hashable, Sequence
from contextlib import suppress
from importlib.metadata import version
from typing import Any, Final

from hpc_fl.comm.threads.hub import Hub, Key
from hpc_fl.comm.tls.serialization import pack_fields, unpack_fields
from hpc_fl.errors import TransportError

RELEASE: Final = f"{version('hpc_fl')}+protocol.2"
"""Must be equal at the lead and its sites. Raise the number when the messages of a run change."""
_LENGTH_BYTES: Final = 8
_POINT_TO_POINT_KEY_LENGTH: Final = 5
"""The number of fields in the key of a point-to-point message; see InProcessTransport."""
RETRY_SECONDS: Final = 2.0
"""Seconds between a site's attempts to reach the lead."""
CONNECT_TIMEOUT: Final = 20.0
"""Seconds after which an unanswered connection attempt is given up."""
BUFFER: Final = 1 << 24

Say = Callable[[str], object]


class RemoteHub(Hub, ABC):
    """A Hub that exchanges its messages with other processes over TLS, in a thread of its own.

    ``rank`` is this process's rank, and ``who`` its name in messages.
    """

    who = ""
    lost = False
    """Whether a connection broke without any rank failing, so that all can reconnect and resume."""
    again = False
    """Whether all ranks should reconnect after a graceful stop, because an absent site has connected."""

    def __init__(self, timeout: float | None) -> None:
        super().__init__(timeout)
        self.rank = self.size = 0
        self._closed = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="hpc_fl tls", daemon=True)
        self._thread.start()

    def _await(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the connection thread and wait for it."""
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    @abstractmethod
    def _write(self, ranks: Sequence[int], message: bytes) -> None:
        """Send a serialised message to these ranks. Runs in the connection thread."""

    def _send(self, ranks: Sequence[int], **fields: object) -> None:
        if others := [rank for rank in ranks if rank != self.rank]:
            message = pack_fields(to=others, **fields)
            self._loop.call_soon_threadsafe(self._write, others, message)

    def receivers(self, ranks: Sequence[int]) -> int:
        return 1

    def put(self, key: Key, rank: int, message: object) -> None:
        members = self.members[key[0]]
        dest: Any = key[2] if len(key) == _POINT_TO_POINT_KEY_LENGTH else None
        ranks = members if dest is None else [members[dest]]
        self._send(ranks, key=key, rank=rank, parcel=message)
        if self.rank in ranks:
            super().put(key, rank, message)

    def living(self, key: Key, rank: int, message: Any) -> dict[int, Any]:
        self._send(self.members[key[0]], key=key, rank=rank, parcel=message)
        return super().living(key, rank, message)

    def fail(self, why: str) -> None:
        if self.failure is None and not self._closed:
            self._send(range(self.size), failure=why, lost=self.lost)
        super().fail(why)

    def _handle(self, message: dict[str, Any]) -> None:
        """Handle a message for this rank: a failure, a reconnect notice, a liveness probe or data."""
        if why := message.get("failure"):
            self.lost = self.lost or message["lost"]
            super().fail(why)
        elif message.get("again"):
            self.again = True
        elif message.get("asked"):
            self._send([0], alive=self.rank)
        else:
            group: Hashable = message["key"][0]
            with self.changed:
                if group not in self.revoked:
                    self.messages[message["key"]][message["rank"]] = message["parcel"]
                    self.changed.notify_all()

    def _forward(self, ranks: Sequence[int], message: bytes) -> None:
        """Relay a received message to its other addressees. Only the lead does this."""

    async def _read(self, reader: asyncio.StreamReader, who: str) -> None:
        """Receive messages from the peer ``who`` until it closes. A broken connection fails the run."""
        try:
            while True:
                message = await received(reader)
                fields = unpack_fields(message)
                if fields.get("over"):
                    return
                if self.rank in fields["to"]:
                    self._handle(fields)
                self._forward(fields["to"], message)
        except (OSError, EOFError, TransportError) as error:
            if self.size and not self._closed and self.failure is None:
                self.lost = True
                self.fail(f"the connection to {who} has ended ({str(error) or type(error).__name__})")

    def close(self) -> None:
        """Flush and close the connections. All ranks must have finished."""
        self._closed = True
        self._await(self._close_connections())
        self._stop()

    def _stop(self) -> None:
        self._closed = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _close_at_exit(self) -> None:
        """Fail the run if this process exits without closing, so that the other ranks do not wait for it."""
        if not self._closed:
            self.fail(f"{self.who} has ended before the others")
            self.close()

    @abstractmethod
    async def _close_connections(self) -> None:
        """Closes the connections."""


def frame_message(message: bytes) -> bytes:
    """Prefix a message with its length in 8 bytes."""
    return len(message).to_bytes(_LENGTH_BYTES) + message


async def received(reader: asyncio.StreamReader) -> bytes:
    """Read one length-prefixed message from a stream."""
    return await reader.readexactly(int.from_bytes(await reader.readexactly(_LENGTH_BYTES)))


def keep_alive(writer: asyncio.StreamWriter) -> None:
    """Enable TCP keepalive, so that firewalls keep an idle connection and a dead peer shows in 2 minutes."""
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 6),
        (socket.TCP_USER_TIMEOUT, 120_000),
    ):  # fmt: skip
        connection.setsockopt(socket.IPPROTO_TCP, option, value)


async def closed(writer: asyncio.StreamWriter) -> None:
    """Send the end-of-run message and close the connection, unless it is already closing."""
    if writer.is_closing():
        return
    with suppress(OSError, ssl.SSLError):  # the peer closed first
        writer.write(frame_message(pack_fields(over=True)))
        writer.close()
        await writer.wait_closed()
