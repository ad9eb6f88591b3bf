"""The mapping between a flat vector of the whole model and the flat vectors of a party's ranks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import prod

import torch
from torch import Tensor

from hpc_fl.checkpoint.lazy import Range, concatenated
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel, Segment
from hpc_fl.core.slots import named_tensors


class RankLayout:
    """An assignment of a vector's segments to ranks, each of which packs its own in order.

    Args:
        segments: The segments in the order of the whole vector. Only their names and shapes matter.
        owners: The rank of each segment.

    Attributes:
        segments: The segments with their positions in the whole vector, which has ``n`` elements.
        local: For each rank that owns any, its segments with their positions in its own vector.
    """

    def __init__(self, segments: Sequence[Segment], owners: Sequence[int]) -> None:
        self.segments = _packed(segments)
        self.owners = list(owners)
        self.n = self.segments[-1].stop if segments else 0
        self._owned = list(zip(self.segments, owners, strict=True))
        self.local = {
            rank: _packed(segment for segment, owner in self._owned if owner == rank)
            for rank in sorted(set(owners))
        }

    @classmethod
    def gather(cls, model: FlatModel, segments: Sequence[Segment], party: Transport | None) -> RankLayout:
        """Combine the ``segments`` of the party's ranks in the unsplit model's order (collective)."""
        if party is None:
            return cls(segments, [0] * len(segments))
        names = allgather_json(party, [segment.name for segment in segments])
        owners = {name: rank for rank, rank_names in enumerate(names) for name in rank_names}
        # The positions are placeholders, which the constructor computes from the shapes.
        whole = [
            Segment(name, 0, 0, tuple(tensor.shape), torch.float32)
            for name, tensor in named_tensors(model.module).items()
            if name in owners
        ]
        return cls(whole, [owners[segment.name] for segment in whole])

    def join(self, parts: Mapping[int, Tensor]) -> Tensor | None:
        """Lazily join the ranks' tensors along the last dimension, or return None if they do not fit."""
        leading = next(iter(parts.values())).shape[:-1]
        # Each rank that owns segments must give a tensor (*leading, length of its vector), and no other rank
        # may give any elements.
        expected = {rank: (*leading, segments[-1].stop) for rank, segments in self.local.items()}
        if not expected or expected != {rank: part.shape for rank, part in parts.items() if part.numel()}:
            return None
        local = {segment.name: segment for segments in self.local.values() for segment in segments}
        ranges = [
            _in_row(parts[owner], row, local[segment.name])
            for row in range(prod(leading))
            for segment, owner in self._owned
        ]
        return concatenated(ranges, (*leading, self.n))

    def fits(self, tensor: Tensor) -> bool:
        """Return whether the last dimension of ``tensor`` covers the whole vector."""
        return tensor.numel() > 0 and tensor.shape[-1:] == (self.n,)

    def select(self, whole: Tensor, rank: int) -> Tensor:
        """Lazily select one rank's part of a tensor; the inverse of :meth:`join`."""
        leading = whole.shape[:-1]
        segments = [segment for segment, owner in self._owned if owner == rank]
        ranges = [_in_row(whole, row, segment) for row in range(prod(leading)) for segment in segments]
        return concatenated(ranges, (*leading, self.local[rank][-1].stop))


def _in_row(tensor: Tensor, row: int, segment: Segment) -> Range:
    """Return the range of ``segment`` in one row of ``tensor``, seen as a matrix (rows, last dimension)."""
    first = row * tensor.shape[-1]
    return Range(tensor, first + segment.start, first + segment.stop)


def _packed(segments: Iterable[Segment]) -> list[Segment]:
    """Return the segments with new positions: one after another, from 0."""
    packed: list[Segment] = []
    for segment in segments:
        start = packed[-1].stop if packed else 0
        packed.append(replace(segment, start=start, stop=start + prod(segment.shape)))
    return packed
