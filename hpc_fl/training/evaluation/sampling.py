"""The fixed samples on which a large run scores its parties' models."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from hpc_fl.data.source import Int64Array
from hpc_fl.data.stores.parties import PartyStore

_SHARE_OF_RUN: Final = 0.1
"""The share of a run's work that scoring its last round in full may add."""


@dataclass(frozen=True)
class ScoreSample:
    """Limits the samples behind the parties' scores. No choice depends on the round or on the ranks.

    Attributes:
        size: The most samples on which one party's model is scored.
        parties: The parties that are scored, or None for all.
        of_own_samples: Whether the limit cuts some party's own samples short.
        of_test_set: Whether it cuts short the test set on which each own model is scored.
    """

    size: int
    parties: frozenset[int] | None = None
    of_own_samples: bool = True
    of_test_set: bool = False

    def includes(self, party: int) -> bool:
        """Return whether the party is scored."""
        return self.parties is None or party in self.parties

    def of(self, store: PartyStore) -> PartyStore:
        """Return the parties' own samples that are scored. A party that is not scored has none."""
        return store.subset(self._rows) if self.of_own_samples else store

    def _rows(self, party: int, count: int) -> Int64Array:
        size = min(count, self.size) if self.includes(party) else 0
        if size in (0, count):
            return np.arange(size)
        return np.sort(np.random.default_rng(party).choice(count, size, replace=False))


class InFull(NamedTuple):
    """Which sampled scores are computed again from all samples."""

    test_set: bool
    own_samples: bool


@dataclass(frozen=True)
class FullScoreCost:
    """The work of scoring the last round in full, in forward passes of one sample. It is equal on all ranks.

    Attributes:
        per_round: The run's work in one round, with its share of the evaluations.
        repeated: The work of any further evaluation, even if it takes the usual samples.
        test_set: Every own model on the whole test set, or None if that is not to be done.
        own_samples: Every party on all its own samples, or None likewise.
    """

    per_round: float
    repeated: int
    test_set: int | None
    own_samples: int | None

    def affordable(self, rounds: int) -> InFull:
        """Return what a run of so many rounds scores in full. The test set comes first."""
        budget = _SHARE_OF_RUN * rounds * self.per_round - self.repeated
        takes_test_set = False
        if self.test_set is not None and self.test_set <= budget:
            takes_test_set = True
            budget -= self.test_set
        return InFull(takes_test_set, self.own_samples is not None and self.own_samples <= budget)

    def in_rounds(self, lifted: InFull) -> float:
        """Return the work of such an evaluation, as a number of the run's rounds."""
        passes = self.repeated
        if lifted.test_set:
            passes += self.test_set or 0
        if lifted.own_samples:
            passes += self.own_samples or 0
        return passes / self.per_round


def part_of_test_set(test: PartyStore, part: int, parts: int) -> PartyStore:
    """Return one of ``parts`` disjoint parts. They are random, since a test set may cycle through classes."""
    if parts == 1:
        return test
    return test.subset(
        lambda party, count: np.sort(np.random.default_rng(party).permutation(count)[part::parts])
    )
