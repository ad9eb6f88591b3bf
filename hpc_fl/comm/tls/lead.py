"""The hub of the lead, to which all sites connect."""

from __future__ import annotations

import asyncio
import atexit
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from hpc_fl.comm.tls.hub import (
    BUFFER,
    CONNECT_TIMEOUT,
    RELEASE,
    RETRY_SECONDS,
    RemoteHub,
    Say,
    closed,
    frame_message,
    keep_alive,
    received,
)
from hpc_fl.comm.tls.keys import tls_context
from hpc_fl.comm.tls.serialization import pack_fields
from hpc_fl.errors import ConfigError, few

_MAX_CLOCK_SKEW: Final = 60.0
"""The difference in seconds between a site's clock and the lead's above which a warning is printed."""


class LeadHub(RemoteHub):
    """The hub of rank 0, which listens for the sites and relays their messages.

    Args:
        address: The host and port to listen on. The attribute ``port`` has the port that was bound.
        key: The lead's key file.
        sites: The names of the expected sites.
        told: The text that each site receives with its rank when the run begins.
        say: Prints a status line.
        timeout: The limit in seconds of each wait, or None.
        within: Begin without the absent sites this many seconds after the last arrival. None waits for all.
        fewest: The minimum number of sites with which to begin.
        returned: Called in the connection thread with the name of a site that connects after the start.
    """

    def __init__(
        self,
        address: tuple[str, int],
        key: Path,
        sites: Sequence[str],
        told: str,
        say: Say,
        timeout: float | None = None,
        *,
        within: float | None = None,
        fewest: int = 2,
        returned: Say = lambda _: None,
    ) -> None:
        self._tls, self.who = tls_context(key, leads=True), "the lead"
        super().__init__(timeout)
        self._sites, self._welcome, self._say, self._returned = sites, told, say, returned
        self._within = (
            None if within is None else max(within, 3 * RETRY_SECONDS)
        )  # sites retry at different times
        self._min_sites = fewest
        self._waiting: dict[str, asyncio.StreamWriter] = {}
        self._ranks: dict[str, int] = {}
        self._writers: dict[int, asyncio.StreamWriter] = {}
        self._site_connected = asyncio.Event()
        self._alive: dict[int, asyncio.Event] = {}
        self.port = 0
        try:
            self._await(self._listen(*address))
        except ConfigError:
            self._stop()
            raise
        atexit.register(self._close_at_exit)

    async def _listen(self, host: str, port: int) -> None:
        try:
            self._server = await asyncio.start_server(
                self._serve, host or None, port, ssl=self._tls, limit=BUFFER
            )
        except OSError as error:
            raise ConfigError(f"--listen: {host}:{port} cannot be used ({error.strerror})") from error
        self.port = self._server.sockets[0].getsockname()[1]

    def wait_for_sites(self) -> None:
        """Block until enough sites have connected, then send each its rank."""
        self._await(self._assign_ranks())

    @property
    def _absent(self) -> list[str]:
        return [site for site in self._sites if site not in self._waiting]

    async def _assign_ranks(self) -> None:
        while self._absent:
            self._site_connected.clear()
            enough = len(self._waiting) >= self._min_sites
            try:
                await asyncio.wait_for(self._site_connected.wait(), self._within if enough else None)
            except TimeoutError:
                self._say(f"beginning without {few(self._absent)}, who may come later")
                break
        here = [site for site in self._sites if site in self._waiting]
        self.size = len(here) + 1
        for rank, site in enumerate(here, 1):
            self._ranks[site], self._writers[rank] = rank, self._waiting.pop(site)
            self._writers[rank].write(
                frame_message(pack_fields(rank=rank, size=self.size, told=self._welcome))
            )

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        subject = writer.get_extra_info("peercert")["subject"]
        name = dict(pair for part in subject for pair in part)["commonName"]
        try:
            release, _, clock = (await received(reader)).decode().partition(" ")
        except (OSError, EOFError):
            return
        refused = ""
        if name not in self._sites:
            refused = f"{name!r} is not a site of this run ({few(self._sites)})"
        elif name in self._waiting or (name in self._ranks and await self._is_alive(self._ranks[name])):
            refused = f"{name!r} is already connected"
        elif release != RELEASE:
            refused = f"the lead has hpc_fl {RELEASE}, and this site {release}: install the same version"
        if refused:
            self._say(f"refused: {refused}")
            writer.write(frame_message(pack_fields(refused=refused)))
            writer.close()
            return
        if abs(ahead := float(clock) - time.time()) > _MAX_CLOCK_SKEW:
            self._say(
                f"warning: the clock of {name} is {abs(ahead):.0f} s {'ahead' if ahead > 0 else 'behind'}"
            )
        keep_alive(writer)
        self._waiting[name] = writer
        if name in self._ranks:
            self.lost = True
            self.fail(f"{name} stopped answering and has reconnected")
        elif self.size:
            self._say(f"{name} has connected: all sites reconnect after this round to include it")
            self.again = True
            self._send(range(self.size), again=True)
            self._returned(name)
        else:
            self._say(
                f"{name} has connected; "
                + (f"waiting for {few(self._absent)}" if self._absent else "all sites are connected")
            )
            self._site_connected.set()
        await self._read(reader, name)
        if self._waiting.pop(name, None) is not None:
            self._say(f"{name} has left")

    async def _is_alive(self, rank: int) -> bool:
        """Whether a site that has connected is still there: its machine may have lost the line, or sleep."""
        self._alive[rank] = asyncio.Event()
        self._write([rank], pack_fields(to=[rank], asked=True))
        with suppress(TimeoutError):
            await asyncio.wait_for(self._alive[rank].wait(), CONNECT_TIMEOUT / 2)
        return self._alive.pop(rank).is_set()

    def _handle(self, message: dict[str, Any]) -> None:
        if (rank := message.get("alive")) is not None:
            if rank in self._alive:
                self._alive[rank].set()
        elif told := message.get("told"):
            self._say(told)
        else:
            super()._handle(message)

    def _write(self, ranks: Sequence[int], message: bytes) -> None:
        for rank in ranks:
            if rank in self._writers and not self._writers[rank].is_closing():
                self._writers[rank].write(frame_message(message))

    def _forward(self, ranks: Sequence[int], message: bytes) -> None:
        self._write([rank for rank in ranks if rank != self.rank], message)

    async def _close_connections(self) -> None:
        self._server.close()
        for writer in (*self._writers.values(), *self._waiting.values()):
            await closed(writer)
