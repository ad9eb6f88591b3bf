"""The rule that chooses the next generation, as functions of what the coordinator has seen."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

Linked = Callable[[int, int], bool]
"""Tells whether two workers, given by id, hear each other."""
_MOST_SEEDS: Final = 64
"""The number of best linked workers from which a side is grown."""


def extend(group: Sequence[int], candidates: Iterable[int], linked: Linked) -> list[int]:
    """Return ``group`` with each candidate that is linked to all workers before it."""
    chosen = dict.fromkeys(group)
    for candidate in candidates:
        if candidate not in chosen and all(linked(candidate, other) for other in chosen):
            chosen[candidate] = None
    return list(chosen)


def largest_side(arrived: Sequence[int], linked: Linked) -> set[int]:
    """Return a largest set of workers that all hear each other, found greedily.

    Args:
        arrived: The workers in the order in which they reached the store, which decides between equal sides.
        linked: The links that work.
    """
    cut = {one: [other for other in arrived if other != one and not linked(one, other)] for one in arrived}
    # Bit i of a set stands for the i-th best linked of the workers that have a cut link.
    order = sorted(filter(cut.__getitem__, arrived), key=lambda one: len(cut[one]))
    bit = {one: 1 << place for place, one in enumerate(order)}
    excluded = {one: sum(map(bit.__getitem__, cut[one])) for one in arrived}

    def side_of(seed: int) -> int:
        chosen, left = bit.get(seed, 0), (1 << len(order)) - 1 & ~excluded[seed] & ~bit.get(seed, 0)
        while left:
            best = left & -left
            chosen, left = chosen | best, left & ~best & ~excluded[order[best.bit_length() - 1]]
        return chosen

    # Workers with the same cut links lead to the same side.
    distinct = list({excluded[one]: None for one in sorted(arrived, key=lambda one: len(cut[one]))})
    seeds = []
    tried = set(distinct[:_MOST_SEEDS])
    for one in arrived:
        if excluded[one] in tried:
            tried.remove(excluded[one])
            seeds.append(one)
    side = max(map(side_of, seeds), key=int.bit_count, default=0)
    return {one for one in arrived if one not in bit or side & bit[one]}


def has_quorum(side: Collection[int], committed: Collection[int], previous: Collection[int]) -> bool:
    """Return whether ``side`` may form the next generation.

    It needs at least half of the last group that committed. It also needs a worker of the previous
    generation, which cannot commit without that worker. Of two halves, only the first gets a generation.
    """
    return 2 * len(set(side) & set(committed)) >= len(committed) and not set(side).isdisjoint(previous)
