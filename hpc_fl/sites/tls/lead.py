"""The hub of the lead, to which all sites connect."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from hpc_fl.errors import ConfigError, few
from hpc_fl.sites.tls.certificates import LEAD, Certificate, read_certificate
from hpc_fl.sites.tls.connection import MAX_BACKLOG, MAX_WELCOME, Backlog, Connection, Reservation
from hpc_fl.sites.tls.hub import CONNECT_TIMEOUT, RETRY_SECONDS, RemoteHub, Say, describe_break
from hpc_fl.sites.tls.keys import check_site_names, tls_context
from hpc_fl.sites.tls.listener import Listener
from hpc_fl.sites.tls.messages import (
    DATA_FIELDS,
    RELEASE,
    SIGNALS,
    check_data,
    failure_text,
    printable,
)
from hpc_fl.sites.tls.revocation import key_problem
from hpc_fl.sites.tls.serialization import MAX_HEADER, ProtocolError, pack_fields

_MAX_CLOCK_SKEW: Final = 60.0
"""The difference in seconds between a site's clock and the lead's above which a warning is printed."""
_IDLE_SECONDS: Final = 30.0


@dataclass(eq=False)
class _Site:
    """A connected site. Its rank is None until the run begins, and stays None if it came later."""

    name: str
    connection: Connection
    rank: int | None = None
    answered: asyncio.Event = field(default_factory=asyncio.Event)


class LeadHub(RemoteHub):
    """The hub of rank 0, which listens for the sites and relays their messages.

    Args:
        address: The host and port to listen on. The attribute ``port`` has the port that was bound.
        key: The lead's key file. Its folder says which keys are revoked.
        sites: The names of the expected sites.
        told: The text that each site receives with its rank when the run begins.
        say: Prints a status line.
        timeout: The limit in seconds of each wait, or None.
        within: Begin without the absent sites this many seconds after the last arrival. None waits for all.
        fewest: The minimum number of sites with which to begin.
        returned: Called in the connection thread with the name of a site that connects after the start.

    Raises:
        ConfigError: If the address, a name or the key cannot be used.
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
        self._tls = tls_context(key, leads=True)
        self.who = "the lead"
        self._folder = key.parent
        self._certificate = read_certificate(key)
        self._sites = sites
        self._welcome = told.encode()
        self._say = say
        self._returned = returned
        self._check_keys(key)
        if len(self._welcome) > MAX_WELCOME - MAX_HEADER:
            raise ConfigError(f"the configuration is too long to be sent: {len(self._welcome):,} bytes")
        super().__init__(timeout)
        # The sites retry at different times.
        self._within = None if within is None else max(within, 3 * RETRY_SECONDS)
        self._min_sites = fewest
        self._connected: dict[str, _Site] = {}
        self._ranked: dict[int, _Site] = {}
        self._admitting: set[str] = set()
        self._backlogs: defaultdict[str, Backlog] = defaultdict(lambda: Backlog(MAX_BACKLOG))
        self._site_connected = asyncio.Event()
        self._listener: Listener | None = None
        try:
            self.port = self._await(self._listen(address))
        except BaseException:
            self.close()
            raise

    def _check_keys(self, key: Path) -> None:
        """Raise ConfigError unless the lead's key is valid, and warn of the keys that need replacing."""
        check_site_names(self._sites)
        if self._certificate.name != LEAD:
            raise ConfigError(f"{key} is the key of {self._certificate.name}, not of the lead")
        if problem := key_problem(self._folder, self._certificate):
            raise ConfigError(problem)
        files = [path for name in self._sites if (path := self._folder / f"{name}.key").exists()]
        for certificate in (self._certificate, *map(read_certificate, files)):
            if warning := key_problem(self._folder, certificate) or certificate.expiry_warning():
                self._say(f"warning: {warning}")

    async def _listen(self, address: tuple[str, int]) -> int:
        self._listener = Listener(
            address,
            self._tls,
            CONNECT_TIMEOUT,
            lambda *greeted: self._spawn(self._serve(*greeted)),
            self._say,
        )
        self._spawn(self._keep_connections_busy())
        self._spawn(self._report_own_expiry())
        return self._listener.port

    async def _keep_connections_busy(self) -> None:
        while True:
            await asyncio.sleep(_IDLE_SECONDS)
            for site in self._connected.values():
                site.connection.send(pack_fields(idle=True))

    async def _report_own_expiry(self) -> None:
        """Say when the lead's key expires in mid-run, because sites then leave before they greet."""
        while not (problem := self._certificate.date_problem()):
            await asyncio.sleep(_IDLE_SECONDS)
        self._say(f"warning: no site can connect any more, as {problem}")

    def wait_for_sites(self) -> None:
        """Block until enough sites have connected, then send each its rank."""
        self._await(self._assign_ranks())

    @property
    def _absent(self) -> list[str]:
        return [name for name in self._sites if name not in self._connected]

    async def _assign_ranks(self) -> None:
        """Wait for all sites, or for enough of them and a pause in arrivals, and send each its rank."""
        timed_out = False
        while True:
            self._dismiss_invalid_keys()
            enough = len(self._connected) >= self._min_sites
            if not self._absent or (timed_out and enough):
                break
            self._site_connected.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._site_connected.wait(), self._within if enough else None)
            timed_out = not self._site_connected.is_set()

        if self._absent:
            self._say(f"beginning without {few(self._absent)}, who may come later")
        self.names = [LEAD, *(name for name in self._sites if name in self._connected)]
        self.size = len(self.names)
        for rank, name in enumerate(self.names[1:], 1):
            site = self._ranked[rank] = self._connected[name]
            site.rank = rank
            site.connection.send(pack_fields(rank=rank, names=self.names, told=self._welcome))

    def _dismiss_invalid_keys(self) -> None:
        """Refuse the waiting sites whose keys were revoked or have expired since they connected."""
        for site in list(self._connected.values()):
            if problem := self._key_problem(site.connection.peer):
                del self._connected[site.name]
                self._refuse(site.connection, problem)

    def _key_problem(self, peer: Certificate) -> str | None:
        try:
            return key_problem(self._folder, self._certificate) or key_problem(self._folder, peer)
        except ConfigError as error:
            self._say(str(error))
            return "the lead cannot tell which keys are revoked: what was printed there says why"

    def _refuse(self, connection: Connection, why: str) -> None:
        self._say(f"refused: {why}")
        connection.send(pack_fields(refused=why))
        self._spawn(connection.close(CONNECT_TIMEOUT))

    async def _refusal(self, peer: Certificate, release: str) -> str | None:
        """Return why a connection is refused, or None if it is accepted."""
        name = peer.name
        if name not in self._sites:
            return f"{printable(name)!r} is not a site of this run"
        if problem := self._key_problem(peer):
            return problem
        if release != RELEASE:
            return f"the lead has hpc_fl {RELEASE}, and this site {release}: install the same version"
        if name in self._admitting or await self._is_connected(name):
            return f"{name!r} is already connected"
        return None

    async def _is_connected(self, name: str) -> bool:
        """Whether a site has a connection that works: its machine may have lost the line, or sleep."""
        site = self._connected.get(name)
        if site is None or self._key_problem(site.connection.peer):
            return False
        self._admitting.add(name)
        site.answered.clear()
        site.connection.send(pack_fields(asked=True))
        with suppress(TimeoutError):
            await asyncio.wait_for(site.answered.wait(), CONNECT_TIMEOUT / 2)
        self._admitting.remove(name)
        return site.answered.is_set()

    async def _serve(self, connection: Connection, release: str, clock: float) -> None:
        """Admit or refuse a site that has greeted, and handle its messages until its connection ends."""
        try:
            refusal = await self._refusal(connection.peer, release)
        except asyncio.CancelledError:
            connection.abort()
            raise
        if refusal:
            self._refuse(connection, refusal)
            return
        site = _Site(connection.peer.name, connection)
        ahead = clock - time.time()
        if abs(ahead) > _MAX_CLOCK_SKEW:
            direction = "ahead" if ahead > 0 else "behind"
            self._say(f"warning: the clock of {site.name} is {abs(ahead):.0f} s {direction}")
        self._admit(site)
        try:
            await self._read(site)
        finally:
            if self._connected.get(site.name) is site:
                del self._connected[site.name]
                if site.rank is None and not self.closed:
                    self._say(f"{site.name} has left")
            await connection.close(0 if self.closed else CONNECT_TIMEOUT)

    def _admit(self, site: _Site) -> None:
        """Register a site's connection, in place of an earlier one, and act on its arrival."""
        name = site.name
        earlier = self._connected.get(site.name)
        self._connected[name] = site
        if name in self.names:  # It has a rank in the running group, and its messages may have been lost.
            self._fail_all(f"{name} stopped answering and has reconnected", lost=True)
        elif self.size:  # The run has begun without it.
            self._say(f"{name} has connected: all sites reconnect after this round to include it")
            self.again = True
            self._write(list(self._ranked), pack_fields(again=True))
            self._returned(name)
        else:
            rest = f"waiting for {few(self._absent)}" if self._absent else "all sites are connected"
            self._say(f"{name} has connected; {rest}")
            self._site_connected.set()
        if earlier is not None:
            earlier.connection.abort()

    async def _read(self, site: _Site) -> None:
        """Handle a site's messages until it closes. A broken connection or protocol fails the site's run."""
        try:
            while self._handle(site, *await self._receive(site.connection, self._backlogs[site.name])):
                pass
        except (OSError, EOFError) as error:
            if site.rank is not None:
                self._fail_all(
                    f"the connection to {site.name} has ended ({describe_break(error)})", lost=True
                )
        except (ProtocolError, MemoryError) as error:
            what = error if isinstance(error, ProtocolError) else "more than the lead's memory holds"
            if site.rank is None:
                self._say(f"refused: {site.name} sent {what}")
            else:
                self._fail_all(f"{site.name} broke the protocol: it sent {what}")

    def _handle(self, site: _Site, fields: dict[str, Any], message: bytearray, share: Reservation) -> bool:
        """Act on a message from the holder of ``site``'s certificate. Returns whether more may follow."""
        if site.rank is not None and fields.keys() == DATA_FIELDS:
            if check_data(fields, self.size) != site.rank:
                raise ProtocolError("a message in the name of another rank")
            if self.rank in fields["to"]:
                self._deliver(fields, share)
            self._write(fields["to"], message, share)  # Relays the bytes as they came.
            return True
        match list(fields.items()):
            case [("over", True)]:
                if site.rank is not None:
                    self._mark_left(site.name, [site.rank])
                    other_ranks = [rank for rank in self._ranked if rank != site.rank]
                    self._write(other_ranks, pack_fields(left=site.rank))
                return False
            case [("alive", True)]:
                site.answered.set()
            case [("told", str(name))] if site.rank is not None and name in SIGNALS:
                self._say(f"{site.name} asks all to stop ({name})")
            # The site must have a rank, and its exit code must fit into 32 bits.
            case [("failure", True), ("code", None | int() as code)] if (
                site.rank and abs(code or 0) < 1 << 31
            ):
                self._fail_all(failure_text(site.name, code))
            case _:
                raise ProtocolError("a message that a site may not send")
        return True

    def _fail_all(self, why: str, *, lost: bool = False) -> None:
        """End the run with a text that the lead has composed. Runs in the connection thread."""
        if self._fail_here(why, lost=lost):
            self._write(list(self._ranked), pack_fields(failure=why, lost=lost))

    def _announce_failure(self, code: int | None) -> None:
        message = pack_fields(failure=failure_text(self.who, code), lost=False)
        self._soon(self._write, range(self.size), message)

    def _write(
        self, ranks: Sequence[int], message: bytes | bytearray, share: Reservation | None = None
    ) -> None:
        for rank in ranks:
            if rank in self._ranked:
                self._ranked[rank].connection.send(message, share)

    async def _close_connections(self) -> None:
        if self._listener is not None:
            await self._listener.close()
        goodbye = pack_fields(over=True)
        await asyncio.gather(
            *(site.connection.finish(goodbye, CONNECT_TIMEOUT) for site in self._connected.values())
        )
