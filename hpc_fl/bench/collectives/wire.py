"""The bytes that a virtual host has put on the wire, for comparison with the ledger."""

import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.cluster.netlab.namespaces import INTERFACE

_BYTES_RETRANSMITTED: Final = struct.Struct("208xQ")
"""The position of ``tcpi_bytes_retrans`` in Linux's ``struct tcp_info``."""


def wire_bytes(*, with_retransmissions: bool = False) -> int:
    """Return the bytes that this host's interface has sent, with headers but without TCP retransmissions.

    Virtual links reorder packets when a sender moves to another core, and TCP then resends data that was not
    lost. Only the retransmissions of this process's open connections are subtracted.
    """
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    entries = (line.partition(":") for line in lines)
    # Eight counters of received traffic come before the bytes sent.
    sent = next(int(counters.split()[8]) for name, _, counters in entries if name.strip() == INTERFACE)
    if with_retransmissions:
        return sent
    return sent - sum(_retransmitted(int(path.name)) for path in Path("/proc/self/fd").iterdir())


def _retransmitted(descriptor: int) -> int:
    """Return the bytes that a TCP connection has sent more than once, or 0 for any other descriptor."""
    with suppress(OSError, struct.error):
        # Detaching leaves the descriptor open for its owner.
        borrowed = socket.socket(fileno=descriptor)
        try:
            info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RETRANSMITTED.size)
        finally:
            borrowed.detach()
        return int(_BYTES_RETRANSMITTED.unpack(info)[0])
    return 0
