"""The rule that chooses the next generation, as functions of what the coordinator has seen."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

Linked = Callable[[int, int], bool]
"""Tells whether two workers, given by id, hear each other."""


def extend(group: Sequence[int], candidates: Iterable[int], linked: Linked) -> list[int]:
    """Return ``group`` with each candidate that is linked to all workers before it."""
    chosen = list(group)
    for candidate in candidates:
        if candidate not in chosen and all(linked(candidate, other) for other in chosen):
            chosen.append(candidate)
    return chosen


def largest_side(arrived: Sequence[int], linked: Linked) -> set[int]:
    """Return a largest set of workers that all hear each other, found greedily.

    Args:
        arrived: The workers in the order in which they reached the store, which decides between equal sides.
        linked: The links that work.
    """
    cut = {one: sum(not linked(one, other) for other in arrived if other != one) for one in arrived}
    if not any(cut.values()):
        return set(arrived)
    best_linked_first = sorted(arrived, key=cut.__getitem__)
    sides = [set(extend([seed], best_linked_first, linked)) for seed in arrived]
    return max(sides, key=len)


def has_quorum(side: Collection[int], committed: Collection[int], previous: Collection[int]) -> bool:
    """Return whether ``side`` may form the next generation.

    It needs at least half of the last group that committed. It also needs a worker of the previous
    generation, which cannot commit without that worker. Of two halves, only the first gets a generation.
    """
    return 2 * len(set(side) & set(committed)) >= len(committed) and not set(side).isdisjoint(previous)
