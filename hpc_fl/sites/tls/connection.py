"""One TLS connection, which carries messages as frames of bounded size.

A frame is 8 bytes, big-endian, and a body. The top bit says that the message continues in the next frame, and
the other bits are the body's length.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from contextlib import suppress
from typing import Final

from hpc_fl.sites.tls.certificates import Certificate
from hpc_fl.sites.tls.serialization import ProtocolError

MAX_FRAME: Final = 1 << 20
MAX_GREETING: Final = 256
MAX_WELCOME: Final = 32 << 20
MAX_MESSAGE: Final = 2 << 30
MAX_BACKLOG: Final = 4 << 30
"""The most bytes of one rank's messages that another rank holds until they are read or relayed."""
_LENGTH_BYTES: Final = 8
_CONTINUES: Final = 1 << 63


class Backlog:
    """Counts the memory that a peer's messages occupy. Only the connection thread may reserve."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._used = 0
        # Any thread may append here. Only ``reserve`` changes the count, so that it needs no lock.
        self.released: deque[int] = deque()

    def reserve(self, size: int) -> None:
        """Count ``size`` more bytes, or raise ProtocolError if they exceed the limit."""
        while self.released:
            self._used -= self.released.popleft()
        if self._used + size > self._limit:
            raise ProtocolError(f"more than {self._limit:,} bytes that wait to be read or relayed")
        self._used += size


class Reservation:
    """One message's share of a backlog, which is released when nothing refers to the reservation any more."""

    def __init__(self, backlog: Backlog) -> None:
        self._backlog = backlog
        self._size = 0

    def grow(self, size: int) -> None:
        """Reserve ``size`` more bytes. Raises ProtocolError if the backlog is full."""
        self._backlog.reserve(size)
        self._size += size

    def __del__(self) -> None:
        self._backlog.released.append(self._size)


def frame_message(body: bytes | memoryview, *, continues: bool = False) -> bytes:
    """Return the frame of a short message, or of one part of a long one."""
    return (len(body) | (_CONTINUES if continues else 0)).to_bytes(_LENGTH_BYTES) + body


async def read_message(
    reader: asyncio.StreamReader, limit: int, reservation: Reservation | None = None
) -> bytearray:
    """Read one message of at most ``limit`` bytes. Each frame's length is checked before its body is read.

    Raises:
        ProtocolError: If a frame or the message is too long, or the reservation cannot grow.
        EOFError: If the stream ends first.
    """
    message = bytearray()
    continues = True
    while continues:
        head = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
        continues = head >= _CONTINUES
        size = head % _CONTINUES
        if size > (frame_limit := min(MAX_FRAME, limit)):
            raise ProtocolError(f"a frame of {size:,} bytes, above the limit of {frame_limit:,}")
        if len(message) + size > limit:
            raise ProtocolError(f"a message above the limit of {limit:,} bytes")
        if not size:
            raise ProtocolError("an empty frame")
        if reservation is not None:
            reservation.grow(size)
        message += await reader.readexactly(size)
    return message


class Connection:
    """An authenticated connection. All methods run in the hub's connection thread.

    Attributes:
        reader: The incoming stream, for :func:`read_message`.
        peer: The certificate that the other end has proved.
        closing: Whether further messages are discarded.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self._writer = writer
        self.peer = Certificate.from_der(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
        self._queue: deque[tuple[bytes | bytearray, Reservation | None]] = deque()
        self._sending: asyncio.Task[None] | None = None
        self._frames_sent = 0
        self.closing = False
        self._ended = asyncio.Event()

    def send(self, message: bytes | bytearray, reservation: Reservation | None = None) -> None:
        """Queue a message without copying it. A relayed message keeps its reservation until it is sent."""
        if not self.closing:
            self._queue.append((message, reservation))
            if self._sending is None or self._sending.done():
                self._sending = asyncio.create_task(self._send_queued())

    async def _send_queued(self) -> None:
        try:
            while self._queue:
                # The entry (message, reservation) stays queued until it is sent, to keep its reservation.
                message = memoryview(self._queue[0][0])
                for start in range(0, len(message), MAX_FRAME):
                    if self._writer.is_closing():
                        return
                    end = start + MAX_FRAME
                    self._writer.write(frame_message(message[start:end], continues=end < len(message)))
                    await self._writer.drain()
                    self._frames_sent += 1
                self._queue.popleft()
        except OSError:  # The reader reports the broken connection.
            self.closing = True
        finally:
            self._queue.clear()

    async def finish(self, last: bytes, patience: float) -> None:
        """Send the queued messages and ``last``, and wait until the peer has answered by closing.

        Closing first could reset the connection and discard what the peer has yet to read. The wait ends
        after ``patience`` seconds without progress.
        """
        self.send(last)
        self.closing = True
        frames_before_wait = -1
        while frames_before_wait != self._frames_sent and not self._ended.is_set():
            frames_before_wait = self._frames_sent
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ended.wait(), patience)
        self.abort()

    async def close(self, patience: float) -> None:
        """Send the queued messages and close, without reading more, within ``patience`` seconds."""
        self.closing = True
        try:
            with suppress(OSError):  # TimeoutError is one.
                async with asyncio.timeout(patience):
                    if self._sending is not None:
                        await self._sending
                    if not self._writer.is_closing():
                        self._writer.close()
                        await self._writer.wait_closed()
        finally:
            self.abort()

    def abort(self) -> None:
        """Close at once, and discard the queued messages."""
        self.closing = True
        if not self._ended.is_set():
            self._ended.set()
            self._writer.transport.abort()


def configure_socket(connection: socket.socket) -> None:
    """Send without delay, and enable TCP keepalive, so that a dead peer shows in 2 minutes."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_NODELAY, 1), (socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 10),
        (socket.TCP_KEEPCNT, 6), (socket.TCP_USER_TIMEOUT, 120_000),
    ):  # fmt: skip
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
