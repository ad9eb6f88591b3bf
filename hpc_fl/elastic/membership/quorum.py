"""The rule that chooses the next generation, as functions of what the coordinator has seen."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

Linked = Callable[[int, int], bool]
"""Tells whether two workers, given by id, hear each other."""
_MOST_SEEDS: Final = 64
"""The number of best linked workers from which a partition is grown."""


def extend(group: Sequence[int], candidates: Iterable[int], linked: Linked) -> list[int]:
    """Return ``group`` with each candidate that is linked to all workers before it."""
    chosen = dict.fromkeys(group)
    for candidate in candidates:
        if candidate not in chosen and all(linked(candidate, other) for other in chosen):
            chosen[candidate] = None
    return list(chosen)


def largest_partition(arrived: Sequence[int], linked: Linked) -> set[int]:
    """Return a largest set of workers that all hear each other, found greedily.

    Args:
        arrived: The workers in the order in which they reached the store, which breaks ties.
        linked: The links that work.
    """
    # For each worker, the others to which its link does not work.
    cut = {
        worker: [other for other in arrived if other != worker and not linked(worker, other)]
        for worker in arrived
    }

    # Bit i of a set stands for the i-th best linked of the workers that have a cut link.
    order = sorted(filter(cut.__getitem__, arrived), key=lambda worker: len(cut[worker]))
    bit = {worker: 1 << place for place, worker in enumerate(order)}
    excluded = {worker: sum(map(bit.__getitem__, cut[worker])) for worker in arrived}

    def partition_of(seed: int) -> int:
        """Grow a partition from ``seed`` by adding the best linked worker that hears all chosen so far."""
        all_bits = (1 << len(order)) - 1
        chosen = bit.get(seed, 0)
        candidates = all_bits & ~excluded[seed] & ~chosen
        while candidates:
            best_bit = candidates & -candidates  # the lowest bit that is set
            best_worker = order[best_bit.bit_length() - 1]
            chosen |= best_bit
            candidates &= ~best_bit & ~excluded[best_worker]
        return chosen

    # Workers with the same cut links lead to the same partition.
    best_linked_first = sorted(arrived, key=lambda worker: len(cut[worker]))
    distinct_cuts = list({excluded[worker]: None for worker in best_linked_first})
    seeds = []
    cuts_to_try = set(distinct_cuts[:_MOST_SEEDS])
    for worker in arrived:
        if excluded[worker] in cuts_to_try:
            cuts_to_try.remove(excluded[worker])
            seeds.append(worker)

    # In a tie, max takes the earliest seed. A worker without a cut link is in every partition.
    partition = max(map(partition_of, seeds), key=int.bit_count, default=0)
    return {worker for worker in arrived if worker not in bit or partition & bit[worker]}


def has_quorum(partition: Collection[int], committed: Collection[int], previous: Collection[int]) -> bool:
    """Return whether ``partition`` may form the next generation.

    It needs at least half of the last group that committed. It also needs a worker of the previous
    generation, which cannot commit without that worker. Of two halves, only the first gets a generation.
    """
    workers = set(partition)
    return 2 * len(workers & set(committed)) >= len(committed) and not workers.isdisjoint(previous)
