"""Allreduce round a ring: every rank adds to what it gets from the left and passes it to the right.

Patarasuk, Yuan: Bandwidth optimal all-reduce algorithms for clusters of workstations, 2009. The buffer is cut
into P chunks. Of three ranks, chunks that travel at each step (``+``: added on arrival)::

    step   0 -> 1   1 -> 2   2 -> 0
    0        0+       1+       2+
    1        2+       0+       1+      rank r now has the whole sum of chunk r + 1
    2        1        2        0
    3        0        1        2

Chunks travel in segments, several at once: a segment is added, and passed on, while those behind it are on
their way. So every link is busy in both directions from the first step to the last.
"""

from collections import deque
from typing import Any, Final, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import Algorithm, Floats, cut, kept_if_it_fails, length, wait_all
from hpc_fl.collectives.dense.chunked import ChunkedStaging
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.telemetry.ledger import Ledger

SEGMENT: Final = 1 << 16
"""Elements of a segment: 256 KB. Its addition stays in the cache; a message costs 20 us, and travels 2 ms at
1 Gbit/s. (Four hosts at 1 Gbit/s, 25 million elements, medians of four: 1.252 s with 512 KB and 16 under way,
1.242 s with 32, 1.234 s with 256 KB and 64.)
"""
AHEAD: Final = 64
"""Segments under way at once, each way: 16 MB are 134 ms at 1 Gbit/s, in which a neighbour may be late."""
_HALVES: Final = {"fp16": torch.float16, "bf16": torch.bfloat16}


def ring_bytes(n: int, ranks: int, rank: int, itemsize: int = 4) -> int:
    """Bytes that ``rank`` sends to allreduce ``n`` elements: each chunk twice, but for two of them once.

    On average over the ranks 2 (P-1)/P * n * itemsize.
    """
    chunks = cut(n, ranks)
    once = [chunks[(rank + i) % ranks] for i in (1, 2)]
    return itemsize * (2 * n - sum(length(chunk) for chunk in once))


class Course:
    """Which segment travels when; item k is segment ``k % segments`` of step ``k // segments``.

    ``items``: how many a rank sends, and receives. Those before ``added`` are added on arrival, the others
    are final.
    """

    def __init__(self, n: int, ranks: int, rank: int, segments: int) -> None:
        self.ranks, self.rank, self.segments = ranks, rank, segments
        self.added = (ranks - 1) * segments
        self.items = 2 * self.added
        self._chunks = [
            [slice(c.start + s.start, c.start + s.stop) for s in cut(length(c), segments)]
            for c in cut(n, ranks)
        ]

    def sent(self, item: int) -> slice:
        """The elements of the buffer that leave as this item."""
        step, segment = divmod(item, self.segments)
        return self._chunks[(self.rank - step) % self.ranks][segment]

    def received(self, item: int) -> slice:
        """Those that arrive as this item; they leave again one step later."""
        return self.sent(item + self.segments)


class Ring(Algorithm):
    """2 (P-1)/P * 4n bytes, in 2 (P-1) steps; see :class:`Algorithm`.

    Holds ``ahead`` segments of ``segment`` elements as scratch memory, whatever the size of the buffer.
    """

    name = "ring"
    chunkable = True
    itemsize = 4
    """Bytes of an element on the wire."""

    def __init__(
        self, transport: Transport, ledger: Ledger, *, segment: int = SEGMENT, ahead: int = AHEAD
    ) -> None:
        super().__init__(transport, ledger)
        self._segment, self._ahead = segment, ahead
        self._scratch: list[Floats] = []

    def _sum(self, array: Floats) -> None:
        if self._transport.size > 1:
            course = self._course(len(array))
            self._go_round(array, course, range(course.items))

    def _course(self, n: int) -> Course:
        """Of a buffer of ``n`` elements, whose bytes it charges."""
        transport = self._transport
        chunk = -(-n // transport.size)
        # A chunk of a few segments at least, or neighbours would wait for each other at every step.
        segments = max(1, -(-chunk // self._segment), min(self._ahead, chunk * 4 // self._segment))
        self._ledger.add("allreduce", ring_bytes(n, transport.size, transport.rank, self.itemsize))
        return Course(n, transport.size, transport.rank, segments)

    def _go_round(self, array: NDArray[Any], course: Course, items: range) -> None:
        """Sends and receives these items, whose number is 0 or a whole number of steps."""
        left, right = (course.rank - 1) % course.ranks, (course.rank + 1) % course.ranks
        ahead = min(self._ahead, course.segments)
        receives: deque[Request | None] = deque()
        sends: deque[Request | None] = deque()

        def begin(item: int) -> None:
            target = self._target(array, course, item)
            receives.append(self._receive(target, left))
            sends.append(self._send(self._source(array, course, item), right))

        # A segment leaves a step after it arrived, which is ``ahead`` items later or more. It is received
        # where it was sent from, P - 1 steps earlier: that message is complete by then.
        with kept_if_it_fails(self, receives, sends):
            for item in items[:ahead]:
                begin(item)
            for item in items:
                wait_all(receives[0])
                self._arrived(array, course, item)
                wait_all(sends[0])
                self._left(array, course, item)
                receives.popleft(), sends.popleft()
                if item + ahead < items.stop:
                    begin(item + ahead)

    def _target(self, array: NDArray[Any], course: Course, item: int) -> NDArray[Any]:
        """Where an item is received: what is final, where it belongs."""
        part = course.received(item)
        return self._slot(item, part) if item < course.added else array[part]

    def _source(self, array: NDArray[Any], course: Course, item: int) -> NDArray[Any]:
        """What is sent as an item."""
        return array[course.sent(item)]

    def _arrived(self, array: NDArray[Any], course: Course, item: int) -> None:
        """Takes up an item that was received."""
        if item < course.added:
            part = course.received(item)
            mine = array[part]
            np.add(mine, self._slot(item, part), out=mine)

    def _left(self, array: NDArray[Any], course: Course, item: int) -> None:
        """Called once an item has been sent; its memory may be written to."""

    def _slot(self, item: int, part: slice) -> NDArray[Any]:
        """Scratch memory for an item under way; used again ``ahead`` items later."""
        if not self._scratch:
            self._scratch = [np.empty(self._segment, np.float32) for _ in range(self._ahead)]
        return self._scratch[item % self._ahead][: length(part)]


class Halves(Ring):
    """2 (P-1)/P * 2n bytes, as ``kind``: "fp16" or "bf16"; see :class:`Ring`. Sums are float32.

    A segment is rounded (to nearest, ties to even; what is too large becomes the largest finite value) each
    time that it leaves, P times in all, and added as float32. The rank that has a whole sum rounds its own
    copy too: all ranks end with the same bits, of values that 16 bits can hold. IEEE 754-2008 (binary16);
    Kalamkar et al.: A Study of BFLOAT16 for Deep Learning Training, 2019.

    A device buffer is rounded on the device, so only 2n bytes are copied each way. Its values are therefore
    rounded once more than a CPU buffer's, before they are added.
    """

    itemsize = 2

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        kind: Literal["fp16", "bf16"],
        *,
        segment: int = 2 * SEGMENT,
        ahead: int = AHEAD,
    ) -> None:
        self.name = f"ring-{kind}"
        super().__init__(transport, ledger, segment=segment, ahead=ahead)
        self._dtype = _HALVES[kind]
        self._staging = ChunkedStaging(transport, self._dtype)
        self._largest = torch.finfo(self._dtype).max
        self._halves: list[Tensor] = []
        self._wide = torch.empty(0)

    def _target(self, array: NDArray[Any], course: Course, item: int) -> NDArray[Any]:
        return _wire(self._half(item % self._ahead, course.received(item)))

    def _source(self, array: NDArray[Any], course: Course, item: int) -> NDArray[Any]:
        part = course.sent(item)
        mine, half = torch.from_numpy(array[part]), self._half(self._ahead + item % self._ahead, part)
        half.copy_(torch.clamp(mine, -self._largest, self._largest, out=self._wide[: len(mine)]))
        if course.added <= item < course.added + course.segments:
            mine.copy_(half)  # the whole sum: what the others will have
        # What was received in 16 bits leaves as it came: rounding it again changes nothing.
        return _wire(half)

    def _arrived(self, array: NDArray[Any], course: Course, item: int) -> None:
        part = course.received(item)
        mine, half = torch.from_numpy(array[part]), self._half(item % self._ahead, part)
        if item < course.added:
            mine.add_(self._wide[: len(mine)].copy_(half))
        else:
            mine.copy_(half)

    def _half(self, slot: int, part: slice) -> Tensor:
        """Scratch memory: ``ahead`` slots for items received, then as many for items sent."""
        if not self._halves:
            self._wide = torch.empty(self._segment)
            self._halves = list(torch.empty(2 * self._ahead, self._segment, dtype=self._dtype))
        return self._halves[slot][: length(part)]


def _wire(half: Tensor) -> NDArray[Any]:
    """The memory as numpy, which has no bfloat16, can show it."""
    bits: NDArray[Any] = half.view(torch.int16).numpy()
    return bits
