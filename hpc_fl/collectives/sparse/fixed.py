"""Sums of top-k selections in messages of a fixed size, which stay on a GPU and suit any number of ranks.

``padded gather`` is exact: every rank sends its k entries to all. ``bounded`` sends O(k) bytes for any P::

    select      each rank's k largest elements, each of which goes to the rank that owns its index
    owner       sums what it has received, and sends the largest KEPT k / P of its sums to all
    sender      returns to its residual each element that is not in the result

An owner has one element of every P consecutive ones, at a pseudo-random place. Each rank therefore sends
about k / P elements to each owner, wherever its large elements cluster. After Li, Hoefler: Near-Optimal
Sparse Allreduce for Distributed Deep Learning (Ok-Topk), PPoPP 2022, which balances the owners adaptively.
"""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import torch
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.collectives.rows import (
    RowLink,
    Rows,
    add_entries,
    attempt,
    contributions,
    for_kernel,
    sum_sparse_rows,
)
from hpc_fl.compression.backends import backend_of

KEPT: Final = 6
"""The result holds up to so many times the elements that one rank selects.

More train better, and these are the most with which top-k 1% stays below a twelfth of a dense ring.
"""
_ENTRY_BYTES: Final = 8
_DEVIATIONS: Final = 4
"""A row has room for its expected entries plus so many standard deviations. Others stay in the residual."""
_CHEAP_SHARE: Final = 1 / 12
"""An exact sum is cheap while it puts at most this share of a dense ring's bytes on a node's link."""
_GOLDEN: Final = 2654435761
"""Knuth's multiplicative hash."""


class Selection(NamedTuple):
    """A rank's ascending int32 ``indices`` and ``values`` (k,), and a flag (1,) that is set for a NaN."""

    indices: Tensor
    values: Tensor
    failed: Tensor


class FixedSum(NamedTuple):
    """The outcome of an exchange.

    Attributes:
        write: Overwrites the buffer with the result.
        left_out: The excluded ranks.
        dropped: Whether each of the own selected elements is missing from the result, unless none can be.
    """

    write: Callable[[Tensor], object]
    left_out: tuple[int, ...]
    dropped: Tensor | None = None


def padded_gather(link: RowLink, mine: Selection) -> FixedSum:
    """Sum all ranks' selections exactly, in rank order. Every rank must call this."""
    received = link.exchange("allgather", Rows([mine.indices[None], mine.values[None]], mine.failed))

    def add_up(shares: list[float]) -> tuple[tuple[Tensor, Tensor], Tensor]:
        (indices, values), factors = contributions(received, shares)
        values *= factors
        # No sum of an element can exceed the sum of the ranks' largest magnitudes.
        return (indices, values), ~(values.abs().amax(1).sum(0, keepdim=True) < math.inf)

    (indices, values), left_out = link.conclude(received.failed, add_up)
    return FixedSum(lambda x: sum_sparse_rows(indices, values, x) if len(indices) else x.zero_(), left_out)


class Bounded:
    """The bounded sum of k of n elements from each of ``ranks`` ranks."""

    def __init__(self, n: int, k: int, ranks: int) -> None:
        self._ranks, self._width, expected = ranks, -(-n // ranks), k / ranks
        self._room = min(self._width, k, math.ceil(expected + _DEVIATIONS * math.sqrt(expected)))
        self._kept = min(self._width, math.ceil(KEPT * expected))

    @property
    def row_bytes(self) -> int:
        """The bytes that a rank sends to each other one."""
        return _ENTRY_BYTES * (self._room + self._kept)

    def reduce(self, link: RowLink, mine: Selection) -> FixedSum:
        """Sum the ranks' selections, and keep each owner's largest sums. Every rank must call this."""
        blocks = mine.indices.long() // self._ranks
        owners = (mine.indices + self._shift(blocks)) % self._ranks
        rows, fits = self._rows_for(owners, blocks, mine.values)
        received = link.exchange("alltoall", Rows(rows, mine.failed))
        (kept, values), left_out = link.conclude(
            received.failed, lambda shares: link.exchange("allgather", self._largest(received, shares))
        )
        blocks_kept, owner = kept.long(), torch.arange(self._ranks, device=kept.device)[:, None]
        indices = blocks_kept * self._ranks + (owner - self._shift(blocks_kept)) % self._ranks
        keys, wanted = (owner * self._width + blocks_kept).view(-1), owners * self._width + blocks
        found = keys[torch.searchsorted(keys, wanted).clamp_(max=len(keys) - 1)] == wanted
        return FixedSum(
            lambda x: add_entries(x.zero_(), indices.view(-1), values.view(-1)), left_out, ~(fits & found)
        )

    @staticmethod
    def _shift(blocks: Tensor) -> Tensor:
        """Return the rotation of the owners in each block of P elements."""
        return blocks * _GOLDEN >> 16

    def _rows_for(self, owners: Tensor, blocks: Tensor, values: Tensor) -> tuple[list[Tensor], Tensor]:
        """Return each owner's row of blocks and values, and whether each element has found room in one.

        A row is padded with zeros in blocks past the last one, so that its blocks still ascend.
        """
        device, k = values.device, len(values)
        ordered, order = owners.sort(stable=True)
        starts = torch.searchsorted(ordered, torch.arange(self._ranks + 1, device=device))
        slots = torch.arange(self._room, device=device)
        places = starts[:-1, None] + slots
        filled, taken = places < starts[1:, None], order[places.clamp_(max=k - 1)]
        has_room = torch.arange(k, device=device) - starts[ordered] < self._room
        rows = [blocks[taken].where(filled, slots + self._width).int(), values[taken].where(filled, 0.0)]
        return rows, torch.empty_like(has_room).index_copy_(0, order, has_room)

    def _largest(self, received: Rows, shares: list[float]) -> Rows:
        """Return the row of this owner's largest sums, with ascending blocks."""
        (blocks, values), factors = contributions(received, shares)
        sums = values.new_zeros(self._width + self._room)
        if len(blocks):
            sum_sparse_rows(blocks, values.mul_(factors), sums)
        kept, largest = (
            torch.arange(self._kept, dtype=torch.int32, device=sums.device),
            sums.new_zeros(self._kept),
        )
        arrays = for_kernel(sums[: self._width]), None, None, for_kernel(kept), for_kernel(largest), 0.0
        overflowed = attempt(sums, lambda: backend_of(sums).add_topk(*arrays))
        return Rows([kept[None], largest[None]], overflowed)


def gather_is_cheap(n: int, k: int, ranks: int, per_node: int) -> bool:
    """Return whether the exact sum puts few bytes on a node's link, or no more than :class:`Bounded` does."""
    messages = per_node * (ranks - per_node)  # those of a node's ranks to the ranks of other nodes
    allowed = max(messages * Bounded(n, k, ranks).row_bytes, _CHEAP_SHARE * dense_bytes(n, ranks))
    return messages * _ENTRY_BYTES * k <= allowed
