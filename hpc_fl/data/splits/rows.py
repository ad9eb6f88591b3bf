"""Lazy sequences of each party's row indices, so that a million parties do not need a million arrays."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self, overload

import numpy as np

from hpc_fl.core import rng
from hpc_fl.data.source import Int64Array


class Rows(Sequence[Int64Array], ABC):
    """A sequence of each party's ascending int64 sample indices. ``sizes`` holds their lengths."""

    sizes: Int64Array

    def __len__(self) -> int:
        return len(self.sizes)

    @overload
    def __getitem__(self, party: int) -> Int64Array: ...
    @overload
    def __getitem__(self, party: slice) -> Sequence[Int64Array]: ...
    def __getitem__(self, party: int | slice) -> Int64Array | Sequence[Int64Array]:
        # Indexing a range resolves negative indices and slices, and raises IndexError.
        chosen = range(len(self))[party]
        if isinstance(chosen, int):
            return np.sort(self._unsorted(chosen)).astype(np.int64, copy=False)
        return [self[party_id] for party_id in chosen]

    def concatenated(self, parties: Sequence[int]) -> Int64Array:
        """Return the indices of these parties, one party after the other."""
        return np.concatenate([np.empty(0, np.int64), *(self[party] for party in parties)])

    @abstractmethod
    def _unsorted(self, party: int) -> Int64Array:
        """Return one party's sample indices, in any order."""


@dataclass(frozen=True, eq=False)
class SlicedRows(Rows):
    """Party i holds ``sizes[i]`` entries of ``order`` from ``starts[i]`` on."""

    order: Int64Array
    starts: Int64Array
    sizes: Int64Array

    @classmethod
    def of(cls, order: Int64Array, sizes: Int64Array) -> Self:
        """Give the parties consecutive slices of ``order`` with the lengths ``sizes``."""
        return cls(order, np.cumsum(sizes) - sizes, sizes)

    def _unsorted(self, party: int) -> Int64Array:
        start = self.starts[party]
        return self.order[start : start + self.sizes[party]]


@dataclass(frozen=True, eq=False)
class SampledRows(Rows):
    """Rows drawn with replacement from ``range(samples)``, determined by ``key`` and the party's id."""

    key: int
    samples: int
    sizes: Int64Array

    def concatenated(self, parties: Sequence[int]) -> Int64Array:
        ids = np.asarray(parties, np.int64)
        sizes = np.unique(self.sizes[ids])
        if len(sizes) != 1:
            return super().concatenated(parties)
        # With equal sizes, all draws are one matrix (parties, size), whose rows are sorted.
        return np.sort(rng.below(self.samples, self.key, ids, int(sizes[0]))).ravel()

    def _unsorted(self, party: int) -> Int64Array:
        [drawn] = rng.below(self.samples, self.key, np.array([party]), int(self.sizes[party]))
        return np.asarray(drawn, np.int64)
