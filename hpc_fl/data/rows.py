"""Which rows of a source each party holds, made when asked: a million parties need no million objects."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self, overload

import numpy as np

from hpc_fl import rng
from hpc_fl.data.source import Int64Array


class Rows(Sequence[Int64Array], ABC):
    """For each party the samples that it holds, int64, ascending. ``sizes`` (parties,): how many."""

    sizes: Int64Array

    def __len__(self) -> int:
        return len(self.sizes)

    @overload
    def __getitem__(self, party: int) -> Int64Array: ...
    @overload
    def __getitem__(self, party: slice) -> Sequence[Int64Array]: ...
    def __getitem__(self, party: int | slice) -> Int64Array | Sequence[Int64Array]:
        chosen = range(len(self))[party]
        if isinstance(chosen, int):
            return np.sort(self._drawn(chosen)).astype(np.int64, copy=False)
        return [self[one] for one in chosen]

    @abstractmethod
    def _drawn(self, party: int) -> Int64Array:
        """The same in any order."""


@dataclass(frozen=True, eq=False)
class Dealt(Rows):
    """Party i holds ``sizes[i]`` entries of ``order`` from ``starts[i]`` on."""

    order: Int64Array
    starts: Int64Array
    sizes: Int64Array

    @classmethod
    def of(cls, order: Int64Array, sizes: Int64Array) -> Self:
        """One party's after the other's."""
        return cls(order, np.cumsum(sizes) - sizes, sizes)

    def _drawn(self, party: int) -> Int64Array:
        start = self.starts[party]
        return self.order[start : start + self.sizes[party]]


@dataclass(frozen=True, eq=False)
class Sampled(Rows):
    """Each party draws of ``samples``, with replacement: a function of ``key`` and the party's id."""

    key: int
    samples: int
    sizes: Int64Array

    def _drawn(self, party: int) -> Int64Array:
        [drawn] = rng.below(self.samples, self.key, np.array([party]), int(self.sizes[party]))
        return np.asarray(drawn, np.int64)
