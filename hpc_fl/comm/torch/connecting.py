"""The opening of one TCP connection between each pair of ranks."""

import selectors
import socket
import struct
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Final

_GREETING: Final = struct.Struct("<16sq")
"""The id of the mesh, and the rank that connects."""


def connect_all(
    listener: socket.socket, mesh_id: str, rank: int, listeners: Sequence[tuple[str, int]], seconds: float
) -> dict[int, socket.socket]:
    """Connect to the ``listeners`` of the lower ranks, accept the higher ones, and return all by rank.

    Raises:
        OSError: If a rank cannot be reached, or has not connected within ``seconds``.
    """
    end = time.monotonic() + seconds
    connections = dict[int, socket.socket]()
    with ExitStack() as on_failure:
        on_failure.callback(lambda: _close_all(connections.values()))
        for peer in reversed(range(rank)):  # The nearest first, or all would begin with rank 0.
            try:
                seconds_left = max(end - time.monotonic(), 1e-3)
                connections[peer] = socket.create_connection(listeners[peer], seconds_left)
                connections[peer].sendall(_GREETING.pack(mesh_id.encode(), rank))
            except OSError as error:
                raise OSError(f"rank {peer} at {listeners[peer][0]}: {error.strerror or error}") from None
        higher_ranks = set(range(rank + 1, len(listeners)))
        _accept(listener, mesh_id, higher_ranks, connections, end)
        on_failure.pop_all()  # All are connected, so the callback must not close them.
    return connections


def _accept(
    listener: socket.socket, mesh_id: str, expected: set[int], found: dict[int, socket.socket], end: float
) -> None:
    """Add the ``expected`` ranks to ``found``. A stranger is disconnected, and delays nobody."""
    with selectors.DefaultSelector() as selector, ExitStack() as strangers:
        # At the end, close the connections that are still registered, which have not finished a greeting.
        strangers.callback(lambda: _close_all(key.data[0] for key in selector.get_map().values() if key.data))
        selector.register(listener, selectors.EVENT_READ)
        while expected:
            if (left := end - time.monotonic()) <= 0:
                raise TimeoutError(f"rank {min(expected)} has not connected in time")
            for key, _ in selector.select(left):
                # A connection's data is (socket, greeting so far). The listener has none.
                if key.data is None:
                    connection = listener.accept()[0]
                    selector.register(connection, selectors.EVENT_READ, (connection, bytearray()))
                elif _has_greeted(*key.data):
                    connection, greeting = selector.unregister(key.fileobj).data
                    # A greeting that was cut short is padded, so that it unpacks but matches no rank.
                    name, peer = _GREETING.unpack(greeting.ljust(_GREETING.size, b"\xff"))
                    if name == mesh_id.encode() and peer in expected:
                        expected.remove(peer)
                        found[peer] = connection
                    else:
                        connection.close()


def _has_greeted(connection: socket.socket, greeting: bytearray) -> bool:
    """Read more of a greeting, and return whether it is complete or the connection has ended."""
    with suppress(OSError):
        if data := connection.recv(_GREETING.size - len(greeting)):
            greeting += data
            return len(greeting) == _GREETING.size
    return True


def _close_all(connections: Iterable[socket.socket]) -> None:
    for connection in connections:
        connection.close()
