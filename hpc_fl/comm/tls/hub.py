"""The parcels of one rank, where the others are elsewhere: each has a line to the lead, which hands on the
rest.

mayo     --- outwards, TLS --->  lead  <--- outwards, TLS ---  hug
rank 1                           rank 0                        rank 2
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
from hpc_fl.comm.tls.serialization import packed, unpacked
from hpc_fl.errors import TransportError

RELEASE: Final = f"{version('hpc_fl')}+protocol.2"
"""Must be equal at the lead and its sites. Raise the number when the messages of a run change."""
_LENGTH: Final = 8
_MESSAGE: Final = 5
"""Parts of the key of a message from one rank to another; see InProcessTransport."""
AGAIN: Final = 2.0
"""Seconds until a site tries again to reach a lead that is not there."""
PATIENCE: Final = 20.0
"""Seconds until a connection on which nothing comes back is given up."""
BUFFER: Final = 1 << 24

Say = Callable[[str], object]


class DistantHub(Hub, ABC):
    """``rank``: this one's number; ``who``: its name. A thread of its own reads and writes."""

    who = ""
    lost = False
    """Whether a connection has ended though nobody had: all can meet again."""
    again = False
    """Whether all are to meet again after an orderly end, as a site has come back."""

    def __init__(self, timeout: float | None) -> None:
        super().__init__(timeout)
        self.rank = self.size = 0
        self._over = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="hpc_fl tls", daemon=True)
        self._thread.start()

    def _await(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    @abstractmethod
    def _write(self, ranks: Sequence[int], message: bytes) -> None:
        """Sends a message to these ranks. In the thread of the connections."""

    def _send(self, ranks: Sequence[int], **fields: object) -> None:
        if others := [rank for rank in ranks if rank != self.rank]:
            message = packed(to=others, **fields)
            self._loop.call_soon_threadsafe(self._write, others, message)

    def takers(self, ranks: Sequence[int]) -> int:
        return 1

    def put(self, key: Key, rank: int, parcel: object) -> None:
        members = self.members[key[0]]
        place: Any = key[2] if len(key) == _MESSAGE else None
        ranks = members if place is None else [members[place]]
        self._send(ranks, key=key, rank=rank, parcel=parcel)
        if self.rank in ranks:
            super().put(key, rank, parcel)

    def living(self, key: Key, rank: int, parcel: Any) -> dict[int, Any]:
        self._send(self.members[key[0]], key=key, rank=rank, parcel=parcel)
        return super().living(key, rank, parcel)

    def fail(self, why: str) -> None:
        if self.failure is None and not self._over:
            self._send(range(self.size), failure=why, lost=self.lost)
        super().fail(why)

    def _take(self, message: dict[str, Any]) -> None:
        """What has come for this rank."""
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
                    self.parcels[message["key"]][message["rank"]] = message["parcel"]
                    self.changed.notify_all()

    def _forward(self, ranks: Sequence[int], message: bytes) -> None:
        """What has come, and is for others as well: the lead's work."""

    async def _read(self, reader: asyncio.StreamReader, who: str) -> None:
        """Until the line ends, which it may once the run is over."""
        try:
            while True:
                message = await received(reader)
                fields = unpacked(message)
                if fields.get("over"):
                    return
                if self.rank in fields["to"]:
                    self._take(fields)
                self._forward(fields["to"], message)
        except (OSError, EOFError, TransportError) as error:
            if self.size and not self._over and self.failure is None:
                self.lost = True
                self.fail(f"the connection to {who} has ended ({str(error) or type(error).__name__})")

    def close(self) -> None:
        """Ends the lines, once what was sent is out. All ranks must have come to their end."""
        self._over = True
        self._await(self._end())
        self._stop()

    def _stop(self) -> None:
        self._over = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _leave(self) -> None:
        """At the end of the process: others must not wait for a rank that has ended before them."""
        if not self._over:
            self.fail(f"{self.who} has ended before the others")
            self.close()

    @abstractmethod
    async def _end(self) -> None:
        """Closes the connections."""


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(_LENGTH) + message


async def received(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(_LENGTH)))


def keep_alive(writer: asyncio.StreamWriter) -> None:
    """Firewalls forget connections on which nothing has come for a while; and one whose other end has gone
    without a word is to end within two minutes.
    """
    line = writer.get_extra_info("socket")
    line.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 6),
        (socket.TCP_USER_TIMEOUT, 120_000),
    ):  # fmt: skip
        line.setsockopt(socket.IPPROTO_TCP, option, value)


async def closed(writer: asyncio.StreamWriter) -> None:
    if writer.is_closing():
        return
    with suppress(OSError, ssl.SSLError):  # the other end was first
        writer.write(framed(packed(over=True)))
        writer.close()
        await writer.wait_closed()
