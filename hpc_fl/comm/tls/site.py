"""The hub of a site, which connects to the lead and opens no port."""

from __future__ import annotations

import asyncio
import atexit
import socket
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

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
from hpc_fl.comm.tls.keys import LEAD, tls_context
from hpc_fl.comm.tls.serialization import unpack_fields
from hpc_fl.errors import ConfigError

_FIREWALL_HINT: Final = ". Is a firewall blocking it? Ask for outgoing TCP connections to {}"


class SiteHub(RemoteHub):
    """The hub of a site. Construction connects to the lead, with retries, and blocks until the run begins.

    The attribute ``told`` then holds the lead's text for the sites. Raises ConfigError if the host is
    unknown, the TLS handshake fails, or the lead refuses the site.
    """

    def __init__(self, address: tuple[str, int], key: Path, say: Say, timeout: float | None = None) -> None:
        self._address, self._tls, self.told = address, tls_context(key, leads=False), ""
        self.who = key.stem
        super().__init__(timeout)
        self._readers: list[asyncio.Task[None]] = []
        where = f"{address[0]}:{address[1]}"
        began = time.monotonic()
        while True:
            try:
                self._await(self._connect(say))
                atexit.register(self._close_at_exit)
                break
            except ConfigError:
                self._stop()
                raise
            except ssl.SSLError as error:
                self._stop()
                raise ConfigError(
                    f"the lead at {where} and this key are not of one consortium, or a clock is off: {error}"
                ) from error
            except socket.gaierror as error:
                self._stop()
                raise ConfigError(f"--lead: cannot resolve host {address[0]!r} ({error.strerror})") from error
            except (OSError, EOFError) as error:
                if time.monotonic() - began > RETRY_SECONDS:
                    why = (
                        ""
                        if isinstance(error, ConnectionRefusedError | EOFError)
                        else _FIREWALL_HINT.format(where)
                    )
                    say(f"no lead at {where} yet ({str(error) or type(error).__name__}); trying again{why}")
                    began = float("inf")
                time.sleep(RETRY_SECONDS)

    def tell(self, what: str) -> None:
        """Send a status line for the lead to print."""
        self._send([0], told=what)

    async def _connect(self, say: Say) -> None:
        opening = asyncio.open_connection(*self._address, ssl=self._tls, server_hostname=LEAD, limit=BUFFER)
        reader, self._writer = await asyncio.wait_for(opening, CONNECT_TIMEOUT)
        keep_alive(self._writer)
        self._writer.write(frame_message(f"{RELEASE} {time.time()}".encode()))
        say("connected to the lead; waiting for the other sites")
        answer = unpack_fields(await received(reader))
        if why := answer.get("refused"):
            raise ConfigError(f"the lead says: {why}")
        if answer.get("over"):
            raise EOFError("the lead is restarting")
        self.rank, self.size, self.told = answer["rank"], answer["size"], answer["told"]
        self._readers.append(asyncio.create_task(self._read(reader, "the lead")))

    def _write(self, ranks: Sequence[int], message: bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(frame_message(message))

    async def _close_connections(self) -> None:
        await closed(self._writer)
