"""Messages of any sizes between the ranks of a process group, delivered by its all-to-all.

NCCL has no tags, and needs the size of a message in advance. Sends are therefore only queued, and all ranks
move their queues together::

    first all-to-all     to each rank: the number of messages, and the bytes of its row
    second all-to-all    row | tag and length of each message | the messages |
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.buffers import check_length
from hpc_fl.comm.phases import SOON, Phases
from hpc_fl.comm.transport import Request, Shorter
from hpc_fl.errors import TransportError

_ENTRY_BYTES: Final = 16
"""Two int64: a row's number of messages and its length, or a message's tag and its length."""


@dataclass
class Receive:
    """A posted receive. It is complete once a delivery has brought its message."""

    what: str
    target: Tensor
    shorter: Shorter
    filled: bool = False

    def fill(self, message: Tensor) -> None:
        """Copy the message to the start of the target."""
        check_length(self.what, len(message), len(self.target), self.shorter)
        self.target[: len(message)].copy_(message)
        self.filled = True

    def done(self) -> bool:
        return self.filled

    def wait(self, timeout: float | None = None) -> None:
        if not self.filled:
            raise TransportError(f"{self.what}: the last delivery on the process group has not brought it")


class Mailbox:
    """The queued sends, posted receives and delivered messages of one rank. All buffers are flat bytes."""

    def __init__(self) -> None:
        self._queued: dict[int, list[tuple[int, Tensor]]] = defaultdict(list)
        self._posted: dict[tuple[int, int], deque[Receive]] = defaultdict(deque)
        self._delivered: dict[tuple[int, int], deque[Tensor]] = defaultdict(deque)

    def send(self, message: Tensor, dest: int, tag: int) -> None:
        """Queue a message, which must stay as it is until the next :meth:`deliver` has begun."""
        self._queued[dest].append((tag, message))

    def receive(self, target: Tensor, source: int, tag: int, shorter: Shorter) -> Receive:
        """Post a receive, before or after the delivery of its message."""
        receive = Receive(f"receive from rank {source}", target, shorter)
        self._posted[source, tag].append(receive)
        self._match(source, tag)
        return receive

    def _match(self, source: int, tag: int) -> None:
        posted = self._posted[source, tag]
        delivered = self._delivered[source, tag]
        while posted and delivered:
            posted.popleft().fill(delivered.popleft())

    def deliver(self, alltoall: Callable[..., Request], ranks: int, device: torch.device) -> Phases[int]:
        """Move all ranks' queued messages, and return the bytes of framing sent. Every rank must run this.

        ``alltoall`` launches that collective, as :meth:`GroupTransport.launch` does, from ``device``. The
        generator yields while a collective is in flight: ``SOON`` for the short one, and None for the data.
        """
        # Both tables of sizes are (ranks, 2): the number of messages, and the bytes of the row.
        rows, outgoing_sizes = self._pack(ranks, device)
        incoming_sizes = np.empty_like(outgoing_sizes)
        request = alltoall(outgoing_sizes, incoming_sizes)
        yield SOON
        request.wait()

        counts, lengths = incoming_sizes.T.tolist()
        received = rows.new_empty(sum(lengths))
        request = alltoall(rows, received, outgoing_sizes[:, 1].tolist(), lengths)
        yield None
        request.wait()

        self._unpack(torch.split(received, lengths), counts)
        # The framing is an entry for each other rank in the first all-to-all, and one for each message.
        return _ENTRY_BYTES * (ranks - 1 + int(outgoing_sizes[:, 0].sum()))

    def _pack(self, ranks: int, device: torch.device) -> tuple[Tensor, np.typing.NDArray[np.int64]]:
        """Empty the queues. Return the joined rows, and each row's number of messages and of bytes."""
        parts = [torch.empty(0, dtype=torch.uint8)]  # torch.cat needs a tensor even if nothing is queued.
        sizes = np.zeros((ranks, 2), np.int64)
        for dest, queued in sorted(self._queued.items()):
            table = torch.tensor([(tag, len(message)) for tag, message in queued]).view(-1).view(torch.uint8)
            row = [table, *(message for _, message in queued)]
            sizes[dest] = len(queued), sum(map(len, row))
            parts += row
        self._queued.clear()
        return torch.cat([part.to(device) for part in parts]), sizes

    def _unpack(self, rows: tuple[Tensor, ...], counts: list[int]) -> None:
        """Deliver the ``counts[source]`` messages in each ``rows[source]``, and fill the posted receives."""
        # The tables of all rows are joined, so that a single copy brings them to the host.
        tables = torch.cat([row[: _ENTRY_BYTES * count] for row, count in zip(rows, counts, strict=True)])
        entries = iter(tables.cpu().numpy().view(np.int64).reshape(-1, 2).tolist())
        for source, (row, count) in enumerate(zip(rows, counts, strict=True)):
            start = _ENTRY_BYTES * count  # The messages follow the row's table.
            for _ in range(count):
                tag, length = next(entries)
                self._delivered[source, tag].append(row[start : start + length])
                self._match(source, tag)
                start += length
