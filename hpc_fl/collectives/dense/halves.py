"""A ring allreduce with 16-bit floats on the wire.

Each segment of a chunk makes its way around the ring without a pause, and up to ``ahead`` segments are in
flight. A partial sum is therefore forwarded from the memory in which it arrived, and the buffer is read once
and written once::

    step 0                   send round(share * x)
    steps 1 to P - 1         send round(share * x + received); the last of these is the whole sum
    steps P to 2 (P - 1) - 1 forward the whole sums
"""

from collections import deque
from typing import Final, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import (
    STREAMED_FROM,
    Floats,
    floats,
    keep_alive_on_error,
    length,
    wait_all,
)
from hpc_fl.collectives.dense.chunked import ChunkedStaging
from hpc_fl.collectives.dense.ring import AHEAD, SEGMENT, Ring, RingPlan
from hpc_fl.comm.buffers import is_device_buffer
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.compression.backends import cpu
from hpc_fl.core.telemetry.ledger import Ledger

Bits = NDArray[np.uint16]
DTYPES: Final[dict[str | None, torch.dtype]] = {"fp16": torch.float16, "bf16": torch.bfloat16}
_AHEAD_ON_ONE_MACHINE: Final = 2
"""Segments in flight where no network has to be kept busy. So few stay in the cache."""


class _Transfer(NamedTuple):
    """An item of the ring's plan in flight, with the memory that it is sent from and received to."""

    item: int
    outgoing: Bits
    incoming: Bits
    receive: Request | None
    send: Request | None


class Halves(Ring):
    """A :class:`Ring` allreduce that sends fp16 or bf16 and adds in float32: 2 (P-1)/P * 2n bytes per rank.

    A segment is rounded each time it is sent, P times in all: to nearest with ties to even, saturating at the
    largest finite value. The rank that completes a sum rounds its own copy too, so the result is bitwise
    identical on all ranks. IEEE 754-2008 (binary16); Kalamkar et al.: A Study of BFLOAT16 for Deep Learning
    Training, 2019.

    A device buffer is rounded on the device, so only 2n bytes are copied each way. Its values are therefore
    rounded once more than a CPU buffer's, before they are added.

    Args:
        transport: The ranks.
        ledger: Counts the bytes sent.
        kind: The wire format.
        segment: The maximum number of elements per message.
        ahead: The largest number of segments in flight.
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
        self._bf16 = kind == "bf16"
        self._staging = ChunkedStaging(transport, DTYPES[kind])
        on_one_machine = transport.local_size == transport.size
        self._in_flight = min(ahead, _AHEAD_ON_ONE_MACHINE) if on_one_machine else ahead
        # Each segment in flight has two buffers of 16-bit floats: one to send from and one to receive into.
        self._slots = np.empty((self._in_flight, 2, segment), np.uint16)

    def allreduce_scaled(self, buffer: Tensor, share: float) -> None:
        """Sum ``share`` times a finite ``buffer`` over the ranks in place. Every rank must call this.

        A rank may call :meth:`allreduce` on a buffer that it has scaled itself, with the same result.
        """
        if is_device_buffer(buffer) or self._transport.size == 1:
            self.allreduce(buffer.mul_(share))
        else:
            self._lane.run(
                lambda: self._staging.reduce(buffer, lambda chunk: self._sum(floats(chunk), share))
            )

    def _sum(self, array: Floats, share: float = 1.0) -> None:
        if self._transport.size == 1:
            return
        plan = self._plan(len(array))
        transfers = deque[_Transfer]()
        waiting = iter(range(plan.segments))

        def begin(outgoing: Bits, incoming: Bits) -> None:
            """Round the next waiting segment into ``outgoing`` and start its first step, if one is left."""
            item = next(waiting, None)
            if item is not None:
                segment = array[plan.sent(item)]
                no_term = None
                no_rounded_copy = None
                cpu().to_halves(
                    segment, share, no_term, self._bf16, outgoing[: len(segment)], no_rounded_copy
                )
                transfers.append(self._transfer(plan, item, outgoing, incoming))

        # All ranks start their transfers in the same order, so the messages match.
        with keep_alive_on_error(self, transfers):
            for outgoing, incoming in self._slots:
                begin(outgoing, incoming)
            while transfers:
                item, outgoing, incoming, receive, send = transfers[0]
                wait_all(receive)
                self._consume(array, share, plan, item, incoming)
                wait_all(send)
                transfers.popleft()
                # item + plan.segments is the same segment in the ring's next step.
                if item + plan.segments < plan.items:
                    # The two buffers swap roles, so that what has arrived is forwarded without a copy.
                    transfers.append(self._transfer(plan, item + plan.segments, incoming, outgoing))
                else:  # The segment has made its last step, so a waiting one takes its buffers.
                    begin(outgoing, incoming)

    def _transfer(self, plan: RingPlan, item: int, outgoing: Bits, incoming: Bits) -> _Transfer:
        """Start receiving and sending an item."""
        left = (plan.rank - 1) % plan.ranks
        right = (plan.rank + 1) % plan.ranks
        receive = self._receive(incoming[: length(plan.received(item))], left)
        send = self._send(outgoing[: length(plan.sent(item))], right)
        return _Transfer(item, outgoing, incoming, receive, send)

    def _consume(self, array: Floats, share: float, plan: RingPlan, item: int, incoming: Bits) -> None:
        """Add this rank's term to a received partial sum in place, and write any whole sum to ``array``."""
        segment = array[plan.received(item)]
        received = incoming[: len(segment)]
        if item >= plan.added:  # In the allgather, a whole sum arrives.
            cpu().from_halves(received, self._bf16, segment, len(array) >= STREAMED_FROM)
        else:
            # The last step of the reduce-scatter completes the sum, whose rounded value also goes to array.
            is_whole = item + plan.segments >= plan.added
            cpu().to_halves(segment, share, received, self._bf16, received, segment if is_whole else None)
