"""A user-space Ethernet switch that delays every frame by a fixed time.

::

    python latency.py SECONDS PORT PORT ...

It runs in the switch's namespace instead of the bridge, until the lab is removed. It imports only the
standard library.
"""

import socket
import sys
import time
from collections import deque
from contextlib import suppress
from select import select
from typing import Final

_ALL_PROTOCOLS: Final = 3
_SOL_PACKET: Final = 263
_PACKET_VNET_HDR: Final = 15
"""Prefix frames with their offload header, so that 64 KB segments and pending checksums pass through."""
_PACKET_IGNORE_OUTGOING: Final = 23
_VNET_HEADER_BYTES: Final = 10
_MAX_FRAME_BYTES: Final = 1 << 17


def open_port(name: str) -> socket.socket:
    """Open a nonblocking raw socket that receives all incoming frames of the interface `name`."""
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    for option in (_PACKET_VNET_HDR, _PACKET_IGNORE_OUTGOING):
        port.setsockopt(_SOL_PACKET, option, 1)
    port.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
    port.bind((name, _ALL_PROTOCOLS))
    port.setblocking(False)
    return port


def switch(seconds: float, ports: list[socket.socket]) -> None:
    """Forward frames between `ports` after a delay of `seconds`, learning MAC addresses. Never returns."""
    port_of_address: dict[bytes, socket.socket] = {}
    in_flight: deque[tuple[float, socket.socket, bytes]] = deque()  # (due time, source port, frame)
    while True:
        # Receive frames, but wait no longer than until the oldest one is due.
        wait = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for port in select(ports, [], [], wait)[0]:
            frame = port.recv(_MAX_FRAME_BYTES)
            # An Ethernet frame begins with the target's and the source's address, of 6 bytes each.
            source_address = frame[_VNET_HEADER_BYTES + 6 : _VNET_HEADER_BYTES + 12]
            port_of_address[source_address] = port
            in_flight.append((time.monotonic() + seconds, port, frame))

        # Forward the frames that are due. One for an unknown address goes to all other ports.
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, source, frame = in_flight.popleft()
            target = port_of_address.get(frame[_VNET_HEADER_BYTES : _VNET_HEADER_BYTES + 6])
            for port in ports if target is None else [target]:
                if port is not source:
                    with suppress(OSError):  # the queue of that cable is full: the frame is lost
                        port.send(frame)


if __name__ == "__main__":
    switch(float(sys.argv[1]), [open_port(name) for name in sys.argv[2:]])
