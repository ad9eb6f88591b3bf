"""The lead's listening sockets, and the handshake and greeting of each new connection."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable
from typing import Final

from hpc_fl.errors import ConfigError
from hpc_fl.sites.tls.connection import MAX_FRAME, MAX_GREETING, Connection, configure_socket, read_message
from hpc_fl.sites.tls.messages import parse_greeting, printable
from hpc_fl.sites.tls.serialization import ProtocolError

MAX_HANDSHAKES: Final = 256
"""The most connections that have not greeted yet. A further one displaces the oldest."""
_ACCEPT_PAUSE: Final = 0.5


class Listener:
    """Accepts connections in the running event loop, and passes on those that authenticate and greet in time.

    Args:
        address: The host and port. An empty host stands for all addresses.
        tls: The lead's SSL context.
        patience: The seconds that a connection has for its handshake and greeting together.
        greeted: Called with the connection, the site's release and its clock.
        say: Prints a status line.

    Raises:
        ConfigError: If the address cannot be used.
    """

    def __init__(
        self,
        address: tuple[str, int],
        tls: ssl.SSLContext,
        patience: float,
        greeted: Callable[[Connection, str, float], object],
        say: Callable[[str], object],
    ) -> None:
        self._tls = tls
        self._patience = patience
        self._greeted = greeted
        self._say = say
        self._sockets = _listen(*address)
        self.port: int = self._sockets[0].getsockname()[1]
        self._handshakes: dict[asyncio.Task[None], None] = {}  # An ordered set.
        self._accepting = [asyncio.create_task(self._accept(listening)) for listening in self._sockets]

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                accepted, _ = await asyncio.get_running_loop().sock_accept(listening)
            except OSError:  # The client has gone, or there is no file descriptor left for the moment.
                await asyncio.sleep(_ACCEPT_PAUSE)
                continue
            if len(self._handshakes) >= MAX_HANDSHAKES:
                oldest = next(iter(self._handshakes))
                del self._handshakes[oldest]
                oldest.cancel()
            task = asyncio.create_task(self._shake_hands(accepted))
            self._handshakes[task] = None
            task.add_done_callback(lambda done: self._handshakes.pop(done, None))
            await asyncio.sleep(0)  # A flood of connections must not starve the others.

    async def _shake_hands(self, accepted: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(MAX_FRAME)
        connection = None
        protocol = asyncio.StreamReaderProtocol(reader)
        try:
            async with asyncio.timeout(self._patience):
                configure_socket(accepted)
                transport, _ = await loop.connect_accepted_socket(lambda: protocol, accepted, ssl=self._tls)
                connection = Connection(reader, asyncio.StreamWriter(transport, protocol, reader, loop))
                greeting = parse_greeting(await read_message(reader, MAX_GREETING))
            self._greeted(connection, *greeting)
            connection = None  # It is handed over, and must not be aborted below.
        except ProtocolError as error:
            self._say(f"refused: {printable(connection.peer.name) if connection else 'a site'} sent {error}")
        except OSError, EOFError:
            pass  # Port scans and other consortia's keys end here. A site prints its own error.
        finally:
            if connection is not None:
                connection.abort()

    async def close(self) -> None:
        """Stop listening, and drop the connections that have not greeted."""
        tasks = [*self._accepting, *self._handshakes]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for listening in self._sockets:
            listening.close()


def _listen(host: str, port: int) -> list[socket.socket]:
    """Return a listening socket for each address of ``host``, all on one port."""
    sockets: list[socket.socket] = []
    try:
        addresses = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, _, _, _, address in dict.fromkeys(addresses):
            # If port 0 has let the system choose, the further sockets take the port of the first.
            bound_port = sockets[0].getsockname()[1] if sockets else port
            try:
                sockets.append(socket.create_server((address[0], bound_port, *address[2:]), family=family))
            except OSError as error:  # A machine may have an IPv6 name or stack, but no such address.
                if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    raise
        if not sockets:
            raise OSError(errno.EADDRNOTAVAIL, "it is not an address of this machine")
    except (OSError, UnicodeError) as error:
        for listening in sockets:
            listening.close()
        reason = getattr(error, "strerror", error)
        raise ConfigError(f"--listen: {host}:{port} cannot be used ({reason})") from error
    for listening in sockets:
        listening.setblocking(False)
    return sockets
