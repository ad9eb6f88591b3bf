"""The hub of a site, which connects to the lead and opens no port."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from hpc_fl.errors import ConfigError, TransportError
from hpc_fl.sites.tls.certificates import LEAD, Certificate, read_certificate
from hpc_fl.sites.tls.connection import (
    MAX_BACKLOG,
    MAX_FRAME,
    MAX_WELCOME,
    Backlog,
    Connection,
    Reservation,
    configure_socket,
    read_message,
)
from hpc_fl.sites.tls.hub import CONNECT_TIMEOUT, RETRY_SECONDS, RemoteHub, Say, describe_break
from hpc_fl.sites.tls.keys import tls_context
from hpc_fl.sites.tls.messages import DATA_FIELDS, RELEASE, SIGNALS, check_data, parse_welcome, printable
from hpc_fl.sites.tls.proxy import connect, host_and_port, proxy_for
from hpc_fl.sites.tls.serialization import ProtocolError, pack_fields, unpack_fields

_FIREWALL_HINT: Final = (
    ". Is a firewall blocking it? Ask for outgoing TCP connections to {}, or set HTTPS_PROXY"
)


class SiteHub(RemoteHub):
    """The hub of a site. Construction connects to the lead, with retries, and blocks until the run begins.

    The attribute ``told`` then holds the lead's text for the sites.

    Args:
        address: The lead's host and port. HTTPS_PROXY and NO_PROXY say how it is reached.
        key: This site's key file.
        say: Prints a status line.
        timeout: The limit in seconds of each wait, or None.

    Raises:
        ConfigError: If the host is unknown, a key is not valid, or the proxy or the lead refuses the site.
        TransportError: If the lead's answer is malformed.
    """

    def __init__(self, address: tuple[str, int], key: Path, say: Say, timeout: float | None = None) -> None:
        self._tls = tls_context(key, leads=False)
        self._certificate = read_certificate(key)
        self._proxy = proxy_for(*address)
        self._address = address
        self._say = say
        self.who = self._certificate.name
        self.told = ""
        self._where = host_and_port(*address) + (f" through {self._proxy}" if self._proxy else "")
        self._connection: Connection | None = None
        if warning := self._certificate.expiry_warning():
            say(f"warning: {warning}")
        super().__init__(timeout)
        try:
            self._connect_with_retries()
        except BaseException:
            self.close()
            raise

    def _connect_with_retries(self) -> None:
        began = time.monotonic()
        while True:
            try:
                self._await(self._join(connect(self._address, self._proxy, CONNECT_TIMEOUT)))
                return
            except ProtocolError as error:
                raise TransportError(f"the lead broke the protocol: it sent {error}") from error
            except (OSError, EOFError) as error:
                # A key that has expired gets one attempt, so that a running lead can name it too.
                if problem := self._certificate.date_problem():
                    raise ConfigError(problem) from error
                if time.monotonic() - began > RETRY_SECONDS:
                    blocked = not self._proxy and not isinstance(error, ConnectionRefusedError | EOFError)
                    hint = _FIREWALL_HINT.format(self._where) if blocked else ""
                    self._say(f"no lead at {self._where} yet ({describe_break(error)}); trying again{hint}")
                    began = float("inf")  # The notice is printed only once.
                time.sleep(RETRY_SECONDS)

    async def _join(self, line: socket.socket) -> None:
        """Authenticate over an open TCP connection, greet the lead, and wait until the run begins."""
        configure_socket(line)
        try:
            streams = await asyncio.open_connection(
                sock=line, ssl=self._tls, server_hostname=LEAD, ssl_handshake_timeout=CONNECT_TIMEOUT,
                limit=MAX_FRAME,
            )  # fmt: skip
        except ssl.SSLError as error:
            raise ConfigError(
                f"the lead at {self._where} and this key are not of one consortium, or something between "
                f"them intercepts TLS: {error}"
            ) from error
        connection = Connection(*streams)
        try:
            self._check_lead(connection.peer)
            self._connection = connection
            self._send_control("greeting", f"{RELEASE} {time.time()}".encode())
            self._say("connected to the lead; waiting for the other sites")
            self.rank, self.names, self.told = parse_welcome(await self._answer(connection), self.who)
        except OSError, EOFError, ConfigError, ProtocolError:
            self._connection = None
            connection.abort()
            raise
        self.size = len(self.names)
        self._spawn(self._read(connection))

    def _check_lead(self, lead: Certificate) -> None:
        """Raise ConfigError unless this is the lead's current key. The handshake ignores case and dates."""
        if lead.name != LEAD:
            raise ConfigError(
                f"{self._where} has the key of the site {printable(lead.name)!r}, not the lead's"
            )
        if lead.lead_generation < self._certificate.lead_generation:
            raise ConfigError(
                f"{self._where} has a key of the lead that was revoked when it was replaced: check the "
                "address, and ask the lead to start again with its newest key"
            )
        if problem := lead.date_problem():
            raise ConfigError(problem)
        if warning := lead.expiry_warning():
            self._say(f"warning: {warning}")

    async def _answer(self, connection: Connection) -> dict[str, Any]:
        """Wait for the lead's answer to the greeting."""
        while True:
            fields = unpack_fields(await read_message(connection.reader, MAX_WELCOME))
            match list(fields.items()):
                case [("refused", str(why))]:
                    raise ConfigError(f"the lead says: {printable(why)}")
                case [("over", True)]:
                    raise EOFError
                case [("asked", True)]:
                    self._send_control("alive", pack_fields(alive=True))
                case [("idle", True)]:
                    pass
                case _:
                    return fields

    async def _read(self, connection: Connection) -> None:
        """Handle the lead's messages until it closes. A broken connection or protocol fails the run."""
        # The messages of all ranks arrive on this one connection.
        backlog = Backlog(MAX_BACKLOG * self.size)
        try:
            while self._handle(*await self._receive(connection, backlog)):
                pass
        except (OSError, EOFError) as error:
            self._fail_here(f"the connection to the lead has ended ({describe_break(error)})", lost=True)
        except (ProtocolError, MemoryError) as error:
            what = error if isinstance(error, ProtocolError) else "more than this site's memory holds"
            self.fail(f"the lead broke the protocol: it sent {what}")
        finally:
            await connection.close(0 if self.closed else CONNECT_TIMEOUT)

    def _handle(self, fields: dict[str, Any], message: bytearray, share: Reservation) -> bool:
        """Act on a message from the lead. Returns whether more may follow."""
        if fields.keys() == DATA_FIELDS:
            check_data(fields, self.size)
            if self.rank not in fields["to"]:
                raise ProtocolError("a message for other ranks")
            self._deliver(fields, share)
            return True
        match list(fields.items()):
            case [("over", True)]:
                self._mark_left("the lead", [rank for rank in range(self.size) if rank != self.rank])
                return False
            case [("left", int(rank))] if 0 < rank < self.size:
                self._mark_left(self.names[rank], [rank])
            case [("failure", str(why)), ("lost", bool(lost))]:
                self.lost = self.lost or lost  # Also if a wait here has timed out in the meantime.
                self._fail_here(printable(why), lost=lost)
            case [("again", True)]:
                self.again = True
            case [("asked", True)]:
                self._send_control("alive", pack_fields(alive=True))
            case [("idle", True)]:
                pass
            case _:
                raise ProtocolError("a message that a lead may not send")
        return True

    def announce_stop(self, signal_name: str) -> None:
        """Tell the lead on which signal this site asks all to stop. A signal handler may call this."""
        if signal_name not in SIGNALS:
            raise ValueError(f"announce_stop: expected a signal's name, got {signal_name!r}")
        self._soon(self._send_control, "stop", pack_fields(told=signal_name))

    def _announce_failure(self, code: int | None) -> None:
        self._send_control("failure", pack_fields(failure=True, code=code))

    def _send_control(self, name: str, message: bytes) -> None:
        self._soon(self._write, [0], message)
        self.note_control(name, len(message))

    def _write(self, ranks: Sequence[int], message: bytes) -> None:
        if self._connection is not None:
            self._connection.send(message)

    async def _close_connections(self) -> None:
        if self._connection is not None and not self._connection.closing:
            goodbye = pack_fields(over=True)
            await self._connection.finish(goodbye, CONNECT_TIMEOUT)
            self.note_control("goodbye", len(goodbye))
