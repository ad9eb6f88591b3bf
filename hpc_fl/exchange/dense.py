"""The exchange that sums uncompressed float32 updates with an allreduce.

::

    outbox  [ buffer 1 | buffer 2 | ... | tail ]    one float32 buffer, one message

Each party's buffers are added to the outbox, times the party's share of the weight. The sum over the ranks is
the mean, which is rescaled if parties were excluded. The tail carries the numbers that every rank needs at
the same time: the total weight, the training loss, the counts of parties, and the request to stop.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import accumulate, pairwise
from operator import add
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives import Collective, Handle, dense_bytes
from hpc_fl.core.multidevice import DeviceLayout
from hpc_fl.exchange.exchange import Exchange, ExchangeResult, Updates
from hpc_fl.exchange.outbox import Outbox, gather_party_ids

_TAIL: Final = 5
"""The numbers in the tail: weight, weighted loss, contributing parties, excluded parties and stop."""


@dataclass(eq=False)
class DenseExchange(Exchange):
    """Computes the weighted mean with a dense allreduce. See :class:`Exchange` for further arguments.

    A rank sums its parties before it sends, so the bytes do not depend on how many parties it hosts.

    Args:
        collective: The allreduce.
        memory: A vector whose beginning serves as the outbox, or None to allocate one. It may hold the update
            of a single party.
    """

    collective: Collective
    memory: Tensor | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        layouts = list(self.layouts.values())
        # On the device of the last element, the tail needs no transfer of its own.
        devices = [self.device, *(span.device for layout in layouts for span in layout.spans)]
        layouts.append(DeviceLayout.of([(_TAIL, devices[-1])]))
        message_layout = reduce(add, layouts)
        self._message = message_layout.zeros() if self.memory is None else self.memory[: message_layout.n]

        # The buffers and the tail are views of the one message.
        bounds = accumulate((layout.n for layout in layouts), initial=0)
        *buffers, self._tail = (self._message[start:stop] for start, stop in pairwise(bounds))
        self._host_tail = self._tail.numpy() if self._tail.is_cpu else None
        self._outbox = Outbox(dict(zip(self.layouts, buffers, strict=True)), negative_zeros=True)
        self._party_bytes = sum(buffer.nbytes for buffer in buffers)
        self._dense_bytes = dense_bytes(self.length, self.transport.size)

    @property
    def length(self) -> int:
        """The number of elements in the message, including its tail."""
        return self._message.numel()

    def _open(self, round_: int, total: float) -> None:
        self._outbox.open(total, clear=False)

    def _add(self, updates: Updates) -> None:
        self.left_out += self._outbox.add(updates)

    def _communicate(self) -> None:
        self._complete_message()
        self.collective.allreduce(self._message)

    def _start(self) -> Sequence[Handle]:
        self._complete_message()
        return [self.collective.start(self._message)]

    def _complete_message(self) -> None:
        self._outbox.clear_if_stale()
        tail = [*self._outbox.sums.tolist(), len(self.left_out), self._asks_stop]
        if self._host_tail is None:
            self._tail.copy_(torch.from_numpy(np.array(tail, dtype=np.float32)))
        else:
            self._host_tail[:] = tail

    def _result(self) -> ExchangeResult:
        weight, loss, parties, left_out, stop = self._tail.tolist()
        outbox = self._outbox
        # The sums were divided by the expected total weight. Correct that to the weight that has arrived.
        outbox.rescale(outbox.total, weight)
        plain_bytes = round(parties) * self._party_bytes
        return ExchangeResult(
            buffers=outbox.buffers,
            weight=weight,
            loss=loss * outbox.total / weight if weight > 0 else float("nan"),
            parties=round(parties),
            left_out=gather_party_ids(self.transport, self.left_out) if left_out else (),
            stop=stop > 0,
            payload_bytes=plain_bytes,
            plain_bytes=plain_bytes,
            dense_bytes=self._dense_bytes,
        )
