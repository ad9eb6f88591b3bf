"""Float32 as it is, added up by an allreduce.

::

    outbox  [ buffer 1 | buffer 2 | ... | tail ]    one float32 buffer, one message

Each party's buffers are added to the outbox times the party's share of the weight; the sum over ranks is the
mean, scaled up where parties were left out. The tail carries what every rank must know at the same moment:
the weight that entered, the training loss, how many parties were left out, whether to stop.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import accumulate, pairwise
from operator import add
from typing import Final

import numpy as np
import torch

from hpc_fl.collectives import Collective, Handle, dense_bytes
from hpc_fl.exchange.exchange import Exchange, ExchangeResult, Updates
from hpc_fl.exchange.outbox import Outbox, names_everywhere
from hpc_fl.multidevice import DeviceLayout

_TAIL: Final = 5
"""Weight, weighted loss, parties, parties left out, stop."""


@dataclass(eq=False)
class DenseExchange(Exchange):
    """The mean of the buffers, summed by ``collective``; see :class:`Exchange`.

    A rank adds its parties up before it sends, so the bytes do not depend on how many it has.
    """

    collective: Collective

    def __post_init__(self) -> None:
        super().__post_init__()
        layouts = list(self.layouts.values())
        # On the device of the last element, the tail needs no transfer of its own.
        devices = [self.device, *(span.device for layout in layouts for span in layout.spans)]
        layouts.append(DeviceLayout.of([(_TAIL, devices[-1])]))
        self._message = reduce(add, layouts).zeros()
        bounds = accumulate((layout.n for layout in layouts), initial=0)
        *buffers, self._tail = (self._message[start:stop] for start, stop in pairwise(bounds))
        self._outbox = Outbox(dict(zip(self.layouts, buffers, strict=True)))

    @property
    def length(self) -> int:
        """Elements of the message."""
        return self._message.numel()

    def _open(self, round_: int, total: float) -> None:
        self._outbox.open(total)

    def _add(self, updates: Updates) -> None:
        self.left_out += self._outbox.add(updates)

    def _travel(self, stop: bool) -> None:
        self._close(stop)
        self.collective.allreduce(self._message)

    def _start(self, stop: bool) -> Sequence[Handle]:
        self._close(stop)
        return [self.collective.start(self._message)]

    def _close(self, stop: bool) -> None:
        tail = np.array([*self._outbox.sums, len(self.left_out), stop], dtype=np.float32)
        self._tail.copy_(torch.from_numpy(tail))

    def _result(self) -> ExchangeResult:
        weight, loss, parties, left_out, stop = self._tail.tolist()
        outbox = self._outbox
        outbox.rescale(outbox.total, weight)
        plain = round(parties) * sum(buffer.nbytes for buffer in outbox.buffers.values())
        return ExchangeResult(
            buffers=outbox.buffers,
            weight=weight,
            loss=loss * outbox.total / weight if weight > 0 else float("nan"),
            parties=round(parties),
            left_out=names_everywhere(self.transport, self.left_out) if left_out else (),
            stop=stop > 0,
            payload_bytes=plain,
            plain_bytes=plain,
            dense_bytes=dense_bytes(self._message.numel(), self.transport.size),
        )
