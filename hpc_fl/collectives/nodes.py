"""The division of the ranks into nodes, and the groups inside a node and across the nodes."""

import logging
import os
from collections.abc import Mapping
from typing import Final
from zlib import crc32

import numpy as np
from numpy.typing import NDArray

from hpc_fl.collectives.agreement import Agreement, CallSignature, handshake
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.intranode import Node, node_of
from hpc_fl.collectives.plan import allows_two_levels
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.errors import CodecError

logger = logging.getLogger("hpc_fl")

LEVELS: Final = (None, 1, 2)
_noticed: Final[set[str]] = set()


class Nodes:
    """Several nodes with equally many ranks. Every rank must construct and close it.

    Attributes:
        ranks: The ranks of each node in ascending order, as (nodes, ranks per node).
        inside: The ranks of this rank's node.
        across: The rank at this rank's place on each node, in the order of the nodes.
    """

    def __init__(self, transport: Transport, ranks: NDArray[np.int64]) -> None:
        self._transport = transport.dup()
        self.ranks = ranks
        ((node, place),) = np.argwhere(ranks == transport.rank).tolist()
        self.inside = transport.split(node)
        self.across = transport.split(place, node)
        self._memory: Node | None = None

    @property
    def memory(self) -> Node:
        """The exchange of host arrays inside the node. The first use is collective."""
        self._memory = self._memory or node_of(self.inside)
        return self._memory

    def allgather(self, send: NDArray[np.uint8], recv: NDArray[np.uint8]) -> None:
        """Gather from all ranks, with each rank's bytes crossing to each other node only once."""
        nodes, places = self.ranks.shape
        # The first allgather collects one place of all nodes, and the second all places of this node.
        column = np.empty(nodes * len(send), np.uint8)
        table = np.empty((places, nodes, len(send)), np.uint8)
        self.across.allgather(send, column)
        self.inside.allgather(column, table.reshape(-1))
        # table[place, node] belongs to the rank ranks[node, place], which puts the rows in rank order.
        recv.reshape(nodes * places, -1)[self.ranks.T] = table

    def handshake(
        self, ledger: Ledger, signature: CallSignature, number: float, note: bytes, round_: int, mark: int
    ) -> Agreement:
        """Run :func:`handshake` of all ranks, and count the bytes that leave the node."""
        agreement = handshake(
            self._transport, signature, number, note, round_, mark=mark, gather=self.allgather
        )
        ledger.add("headers", allgather_bytes_sent(agreement.nbytes, self.across.size))
        return agreement

    def close(self) -> None:
        """Free the shared memory and the groups."""
        self._transport.close()
        self.across.close()
        # The memory closes the group that it was made from.
        (self._memory or self.inside).close()


def require_levels(levels: object) -> None:
    """Raise :class:`CodecError` unless ``levels`` is 1, 2 or None."""
    if levels not in LEVELS:
        raise CodecError(
            f"levels: got {levels!r}, expected 1 to compress each rank's buffer, 2 to compress each node's "
            "sum, or None for the codec's default"
        )


def find_nodes(transport: Transport, settings: Mapping[str, object], *, wanted: bool) -> Nodes | None:
    """Return the nodes for two levels, or None if those are not ``wanted`` or do not fit (collective).

    Raises:
        TransportError: On every rank, if the ranks of several nodes differ in ``settings``.
    """
    if transport.local_size == transport.size or gate_of(transport) is not None:
        return None
    # The handshake compares the settings, and gathers the number of ranks on each rank's node.
    sizes = set(handshake(transport, {"two levels": wanted, **settings}, transport.local_size).numbers)
    if not wanted or sizes == {1}:
        return None

    if len(sizes) == 1:
        # A transport of the user's may not know its node's first rank.
        node_id = getattr(transport, "node", None)
        if node_id is None:
            node_id = crc32(os.uname().nodename.encode())
        node_ids = allgather_integers(transport, node_id)[:, 0]
        # Count the ranks of each node id, which must confirm the sizes that the ranks have reported.
        sizes = set(np.unique(node_ids, return_counts=True)[1].tolist())
        if len(sizes) == 1 and allows_two_levels(transport.size, int(min(sizes))):
            ranks_by_node = np.argsort(node_ids, kind="stable").reshape(-1, int(sizes.pop()))
            return Nodes(transport, ranks_by_node)

    counts = ", ".join(str(int(size)) for size in sorted(sizes))
    if transport.rank == 0:
        warn_once(
            f"nodes of {counts}",
            f"Compression uses one level, because the nodes have unequal numbers of ranks ({counts}). With "
            "as many ranks on each node, only each node's sum would cross the network.",
        )
    return None


def warn_once(topic: str, text: str) -> None:
    """Log a warning, unless this process has warned of ``topic``. A model has a reduction for each bucket."""
    recorded(text)  # Each run of the process stores it.
    if topic not in _noticed:
        _noticed.add(topic)
        logger.warning(text)
