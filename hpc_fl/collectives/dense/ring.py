"""Ring allreduce: each rank adds its data to the chunk from its left neighbour and sends the sum right.

Patarasuk, Yuan: Bandwidth optimal all-reduce algorithms for clusters of workstations, 2009. The buffer is cut
into P chunks. With three ranks, these chunks are sent at each step (``+``: added on arrival)::

    step   0 -> 1   1 -> 2   2 -> 0
    0        0+       1+       2+
    1        2+       0+       1+      rank r now has the whole sum of chunk r + 1
    2        1        2        0
    3        0        1        2

Chunks are pipelined in segments: one segment is added and forwarded while the following ones are still in
flight. So every link is busy in both directions from the first step to the last.
"""

from collections import deque
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.collectives.dense.algorithm import Algorithm, Floats, cut, keep_alive_on_error, length, wait_all
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.core.telemetry.ledger import Ledger

SEGMENT: Final = 1 << 16
"""Elements per segment (256 KB).

A segment is added in the cache, and its message overhead is small compared with its transfer time
at 1 Gbit/s.
"""
AHEAD: Final = 64
"""Segments in flight in each direction. Their 16 MB hide a neighbour's delay of 134 ms at 1 Gbit/s."""


def ring_bytes(n: int, ranks: int, rank: int, itemsize: int = 4) -> int:
    """Return the exact bytes that one rank sends in a ring allreduce: 2 (P-1)/P * n * itemsize on average.

    A rank sends two of the P chunks once and all others twice.

    Args:
        n: The number of elements.
        ranks: The number of ranks, P.
        rank: The sender.
        itemsize: Bytes per element on the wire.
    """
    chunks = cut(n, ranks)
    sent_once = [chunks[(rank + distance) % ranks] for distance in (1, 2)]
    return itemsize * (2 * n - sum(length(chunk) for chunk in sent_once))


class RingPlan:
    """One rank's message schedule in a ring. Item k is segment ``k % segments`` of step ``k // segments``.

    A rank sends and receives ``items`` items. The first ``added`` are partial sums (the reduce-scatter), and
    the others are final (the allgather).
    """

    def __init__(self, n: int, ranks: int, rank: int, segments: int) -> None:
        self.ranks = ranks
        self.rank = rank
        self.segments = segments
        self.added = (ranks - 1) * segments
        self.items = 2 * self.added
        # _chunks[chunk][segment] is that segment's slice of the buffer.
        self._chunks = [
            [
                slice(chunk.start + part.start, chunk.start + part.stop)
                for part in cut(length(chunk), segments)
            ]
            for chunk in cut(n, ranks)
        ]

    def sent(self, item: int) -> slice:
        """Return the slice of the buffer that is sent as this item."""
        step, segment = divmod(item, self.segments)
        return self._chunks[(self.rank - step) % self.ranks][segment]

    def received(self, item: int) -> slice:
        """Return the slice of the buffer that is received as this item, and forwarded one step later."""
        return self.sent(item + self.segments)


class Ring(Algorithm):
    """A pipelined ring allreduce for large float32 buffers. It implements :class:`Collective`.

    A rank sends 2 (P-1)/P * 4n bytes in 2 (P-1) steps. Its scratch memory does not depend on n.

    Args:
        transport: The ranks.
        ledger: Counts the bytes sent.
        segment: The maximum number of elements per message.
        ahead: The number of segments in flight, and in scratch memory.
    """

    name = "ring"
    chunkable = True
    itemsize = 4
    """Bytes of an element on the wire."""

    def __init__(
        self, transport: Transport, ledger: Ledger, *, segment: int = SEGMENT, ahead: int = AHEAD
    ) -> None:
        super().__init__(transport, ledger)
        self._segment = segment
        self._ahead = ahead
        self._scratch: list[Floats] = []

    def _sum(self, array: Floats) -> None:
        if self._transport.size > 1:
            plan = self._plan(len(array))
            self._run_items(array, plan, range(plan.items))

    def _plan(self, n: int) -> RingPlan:
        """Return the message schedule for ``n`` elements, and count its bytes in the ledger."""
        transport = self._transport
        chunk = -(-n // transport.size)
        # Use several segments per chunk, or neighbours would wait for each other at every step.
        # The last term asks for up to ``ahead`` segments, as long as each has a quarter of the full length.
        segments = max(1, -(-chunk // self._segment), min(self._ahead, chunk * 4 // self._segment))
        self._ledger.add("allreduce", ring_bytes(n, transport.size, transport.rank, self.itemsize))
        return RingPlan(n, transport.size, transport.rank, segments)

    def _run_items(self, array: NDArray[Any], plan: RingPlan, items: range) -> None:
        """Send and receive ``items``, which must cover a whole number of steps."""
        left = (plan.rank - 1) % plan.ranks
        right = (plan.rank + 1) % plan.ranks
        ahead = min(self._ahead, plan.segments)
        receives: deque[Request | None] = deque()
        sends: deque[Request | None] = deque()

        def begin(item: int) -> None:
            target = self._target(array, plan, item)
            receives.append(self._receive(target, left))
            sends.append(self._send(self._source(array, plan, item), right))

        # A window of ``ahead`` items is in flight. A segment is forwarded one step after it has arrived, and
        # a step has at least ``ahead`` items, so it has been added by then. A final sum is received into the
        # part of ``array`` that was sent P - 1 steps earlier, and that send is complete by then.
        with keep_alive_on_error(self, receives, sends):
            for item in items[:ahead]:
                begin(item)
            for item in items:
                wait_all(receives[0])
                self._on_received(array, plan, item)
                wait_all(sends[0])
                self._on_sent(array, plan, item)
                receives.popleft()
                sends.popleft()
                if item + ahead < items.stop:
                    begin(item + ahead)

    def _target(self, array: NDArray[Any], plan: RingPlan, item: int) -> NDArray[Any]:
        """Return an item's receive buffer: scratch memory for a partial sum, or ``array`` for a final one."""
        part = plan.received(item)
        return self._slot(item, part) if item < plan.added else array[part]

    def _source(self, array: NDArray[Any], plan: RingPlan, item: int) -> NDArray[Any]:
        """Return an item's send buffer."""
        return array[plan.sent(item)]

    def _on_received(self, array: NDArray[Any], plan: RingPlan, item: int) -> None:
        """Add a received partial sum to ``array``."""
        if item < plan.added:
            part = plan.received(item)
            segment = array[part]
            np.add(segment, self._slot(item, part), out=segment)

    def _on_sent(self, array: NDArray[Any], plan: RingPlan, item: int) -> None:
        """Do nothing. Subclasses may reuse an item's memory here, because its send has completed."""

    def _slot(self, item: int, part: slice) -> NDArray[Any]:
        """Return the scratch memory of an item in flight, which is reused ``ahead`` items later."""
        if not self._scratch:
            self._scratch = [np.empty(self._segment, np.float32) for _ in range(self._ahead)]
        return self._scratch[item % self._ahead][: length(part)]
