"""Moving exchange state that follows the ranks' own vectors to another split of the model.

A sharded reduction keeps a second residual for one shard of a rank's vector, and Streaming DiLoCo cuts each
rank's vector into fragments. Both depend on the split, so their state is reassigned parameter by parameter.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.lazy import LazyTensor, Range, concatenated, materialize, read_range
from hpc_fl.checkpoint.split.rank_layout import RankLayout
from hpc_fl.core.flat import Segment

Fragmenter = Callable[[Sequence[Segment]], Sequence[Sequence[Segment]]]
"""Groups a rank's parameters into the fragments that are exchanged separately."""
ByRank = dict[str, dict[int, Tensor]]
"""Stored tensors by name, and then by the rank that wrote them."""

EARLY: Final = "early"
"""The name of the (start, stop) rows of ``streams.update`` that a resumed run must apply at once."""
RECOMPUTED: Final = re.compile(
    r"exchange\..*\.(hint|scales|agreed|energy|place)|server\.dual_residual|guard\..*"
)
"""State that the next rounds compute again. 1-bit scales are already folded into a stored residual."""
_DUE: Final = "streams.due"
"""The name of Streaming DiLoCo's schedule, which has a row (due, weight) for each fragment."""
_EXCHANGE: Final = re.compile(r"exchange\.(?:(\d+)\.)?(.+)")
"""Matches ``exchange.[FRAGMENT.]VECTOR``."""


@dataclass(frozen=True)
class Resharding:
    """Converts state from the split ``before`` to ``rank`` of the split ``after``."""

    before: RankLayout
    after: RankLayout
    rank: int
    fragmenter: Fragmenter | None

    def __call__(self, whole: dict[str, Tensor], by_rank: ByRank) -> dict[str, Tensor]:
        """Return this rank's converted state, and remove its sources from the arguments.

        Args:
            whole: The stored tensors that cover the whole model or are equal on all ranks.
            by_rank: The other stored tensors, by name and former rank.
        """
        # Cut the exchange's whole vectors by the former split, so that all its state has one form.
        for name in [name for name in whole if _EXCHANGE.fullmatch(name)]:
            if whole[name].shape == (self.before.n,):
                vector = whole.pop(name)
                by_rank[name] = {rank: self.before.select(vector, rank) for rank in self.before.local}
        _pad_residual_slices(by_rank)
        _fold_server_residuals(by_rank)
        return self._vectors(by_rank) | self._updates_in_flight(whole, by_rank)

    def _fragments(self, layout: RankLayout, rank: int) -> Sequence[Sequence[Segment]]:
        return [layout.local[rank]] if self.fragmenter is None else self.fragmenter(layout.local[rank])

    def _vectors(self, by_rank: ByRank) -> dict[str, Tensor]:
        """Rebuild the exchange's vectors for this rank's fragments. A parameter without state gets zeros."""
        former = {rank: self._fragments(self.before, rank) for rank in self.before.local}
        # Find where each parameter's elements are stored: sources[vector name][parameter name].
        sources: dict[str, dict[str, Range]] = {}
        for match in filter(None, map(_EXCHANGE.fullmatch, list(by_rank))):
            stored_name = match[0]
            fragment_number = int(match[1] or 0)
            vector_name = match[2]
            parts = [(part, former[rank][fragment_number]) for rank, part in by_rank[stored_name].items()]
            if RECOMPUTED.fullmatch(stored_name):
                continue
            has_element_per_parameter = all(
                part.shape == (fragment[-1].stop - fragment[0].start,) for part, fragment in parts
            )
            if has_element_per_parameter:
                del by_rank[stored_name]
                ranges = sources.setdefault(vector_name, {})
                for part, fragment in parts:
                    first = fragment[0].start
                    ranges |= {
                        segment.name: Range(part, segment.start - first, segment.stop - first)
                        for segment in fragment
                    }

        # Concatenate these ranges in the order of the new fragments.
        vectors: dict[str, Tensor] = {}
        for number, fragment in enumerate(self._fragments(self.after, self.rank)):
            prefix = "exchange" if self.fragmenter is None else f"exchange.{number}"
            for name, ranges in sources.items():
                pieces = [
                    ranges.get(segment.name) or _zeros(segment.stop - segment.start) for segment in fragment
                ]
                vectors[f"{prefix}.{name}"] = concatenated(pieces)
        return vectors

    def _updates_in_flight(self, whole: dict[str, Tensor], by_rank: ByRank) -> dict[str, Tensor]:
        """List the delayed updates under :data:`EARLY`, as the fragments they were due for are gone."""
        # A schedule that was equal on all ranks was stored only once.
        schedules = dict.fromkeys(self.before.local, whole[_DUE]) if _DUE in whole else by_rank.pop(_DUE, {})
        if not schedules:
            return {}
        if len(schedules[0]) == 1:  # a single fragment is the whole model under any split
            return {_DUE: schedules[0]}

        pending = set[str]()
        for rank, schedule in schedules.items():
            rows = materialize(schedule).tolist()
            for fragment, (due, weight) in zip(self._fragments(self.before, rank), rows, strict=True):
                if due and weight > 0:
                    pending.update(segment.name for segment in fragment)
        rank_segments = self.after.local[self.rank]
        early = [(segment.start, segment.stop) for segment in rank_segments if segment.name in pending]
        return {
            _DUE: torch.zeros(schedules[0].shape, dtype=torch.float32),
            EARLY: torch.tensor(early, dtype=torch.int64),
        }


def _pad_residual_slices(by_rank: ByRank) -> None:
    """Pad each residual slice of a two-level exchange with zeros to the length of a whole residual."""
    for prefix in [name.removesuffix("_slice") for name in by_rank if name.endswith(".residual_slice")]:
        places = by_rank.pop(f"{prefix}_place")
        for rank, part in by_rank.pop(f"{prefix}_slice").items():
            first, length = materialize(places[rank]).tolist()
            by_rank.setdefault(prefix, {})[rank] = _padded(part, first, length)


def _padded(part: Tensor, first: int, length: int) -> Tensor:
    """Lazily put ``part`` at element ``first`` of a vector of zeros."""
    return concatenated([_zeros(first), Range(part, 0, part.numel()), _zeros(length - first - part.numel())])


def _fold_server_residuals(by_rank: ByRank) -> None:
    """Add what each shard's owner has yet to send to its own residual, which preserves their sum."""
    for prefix in [name.removesuffix(".server") for name in by_rank if name.endswith(".server")]:
        residuals = by_rank.get(f"{prefix}.residual")
        places = by_rank.get(f"{prefix}.place")
        if residuals is not None and places is not None:
            for rank, shard in by_rank.pop(f"{prefix}.server").items():
                residuals[rank] = _added_at(residuals[rank], shard, int(materialize(places[rank])[0]))


def _added_at(vector: Tensor, shard: Tensor, first: int) -> Tensor:
    """Lazily add ``shard`` to the elements of ``vector`` from ``first`` on."""
    padded = _padded(shard, first, vector.numel())

    def read(start: int, stop: int) -> Tensor:
        return read_range(vector, start, stop) + read_range(padded, start, stop)

    return LazyTensor(vector.shape, vector.dtype, read)


def _zeros(count: int) -> Range:
    """Return a range of ``count`` zeros, which takes the memory of one element."""
    return Range(torch.zeros(1, dtype=torch.float32).expand(count), 0, count)
