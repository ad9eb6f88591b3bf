"""Divides a round's cohort among the ranks. Every rank computes the same division, without a message."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from hpc_fl.data.source import Int64Array
from hpc_fl.data.stores.parties import place
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.executor import LocalWork, step_count

_MOST_SWAPS: Final = 32
"""Keeps the division within about a millisecond, however many ranks there are."""
_BALANCED: Final = 1.01
"""No swap is tried once the busiest rank has at most this multiple of the mean load."""


def round_costs(steps: LocalSteps, counts: Int64Array, parties: Sequence[int]) -> Int64Array:
    """Return the relative work of a round's ``parties``, which have ``counts`` samples.

    A CPU's time follows the samples and a GPU's the steps, so both count: a step adds half a mean batch.
    """
    total_steps = steps.total(counts, parties)
    per_epoch = steps.per_epoch(counts)
    epoch_samples = counts if steps.batch_size is None else np.minimum(counts, per_epoch * steps.batch_size)
    samples = epoch_samples * total_steps // np.maximum(per_epoch, 1)
    # Twice (samples + steps * mean batch / 2), which stays an integer.
    costs: Int64Array = 2 * samples + total_steps * (samples.sum() // max(1, int(total_steps.sum())))
    return costs


def divide(costs: Int64Array, ranks: int) -> Int64Array:
    """Return the rank of each party of a cohort, given the parties' integer costs.

    The largest party goes first, to the least loaded rank. The busiest rank then swaps parties for smaller
    ones, which shortens a round of four parties a rank by another 3 to 4%.
    """
    rank_of = np.zeros(len(costs), np.int64)
    for rank, members in enumerate(place(costs, ranks)):
        rank_of[list(members)] = rank
    for _ in range(_MOST_SWAPS):
        loads = np.bincount(rank_of, costs, ranks)
        busiest = int(loads.argmax())
        if loads[busiest] * ranks <= _BALANCED * loads.sum():
            break

        busiest_parties = np.flatnonzero(rank_of == busiest)
        moved_cost = costs[busiest_parties, None] - costs  # (the busiest rank's parties, all parties)
        # A swap gains what the busiest rank sheds, unless the other rank then has more.
        gains = np.minimum(moved_cost, loads[busiest] - loads[rank_of] - moved_cost)
        given, received = divmod(int(gains.argmax()), len(costs))
        if gains[given, received] <= 0:
            break
        rank_of[busiest_parties[given]] = rank_of[received]
        rank_of[received] = busiest
    return rank_of


@dataclass(frozen=True)
class Division:
    """One rank's part of each cohort, in a run whose parties may train on any rank.

    Attributes:
        sizes: The number of samples of every party.
        work: The local work of a round.
        trainers: The ranks that train.
        rank: This rank.
        samples_at_once: The most samples that are read together, unless one party has more.
    """

    sizes: Int64Array
    work: LocalWork
    trainers: Int64Array
    rank: int
    samples_at_once: int

    def mine(self, cohort: Sequence[int], round_: int) -> list[int]:
        """Return the parties that this rank trains in a round, in the cohort's order."""
        parties = np.asarray(cohort, np.int64)
        costs = round_costs(step_count(self.work, round_), self.sizes[parties], cohort)
        party_ranks = self.trainers[divide(costs, len(self.trainers))]
        local_parties: list[int] = parties[party_ranks == self.rank].tolist()
        return local_parties

    def turns(self, parties: Sequence[int]) -> Iterator[Sequence[int]]:
        """Yield ``parties`` in order, in groups whose samples are read together."""
        start = 0
        samples = 0
        for stop, count in enumerate(self.sizes[list(parties)].tolist()):
            if samples and samples + count > self.samples_at_once:
                yield parties[start:stop]
                start = stop
                samples = 0
            samples += count
        yield parties[start:]
