"""Draws a reproducible sequence of faults."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from benchmarks.faults.workloads import HOSTS

KINDS: Final[Mapping[str, int]] = {
    "kill": 8,
    "kill_rank0": 4,
    "second_kill": 6,
    "joiner_killed": 2,
    "freeze": 4,
    "hang": 2,
    "cut_link": 3,
    "cut_off": 2,
    "partition_3_1": 2,
    "partition_2_2": 2,
    "minority_with_store": 1,
    "full_disk": 2,
    "store_killed": 1,
    "store_and_worker_killed": 1,
}
"""The kinds of fault, with their relative frequencies."""
ENDS_THE_RUN: Final = frozenset({"store_killed", "store_and_worker_killed"})
"""The kinds after which all workers exit, and the run is resumed."""


@dataclass(frozen=True)
class Fault:
    """One entry of a schedule.

    Attributes:
        kind: A key of ``KINDS``.
        ranks: All ranks in random order. The fault hits as many of the first ones as it needs.
        phase: The moment within a round at which the fault strikes, from 0 to 1.
        gap: The moment within the recovery at which a second fault strikes, from 0 to 1.
    """

    kind: str
    ranks: tuple[int, ...]
    phase: float
    gap: float


def draw_schedule(seed: str, count: int, kinds: Sequence[str] = tuple(KINDS)) -> list[Fault]:
    """Return ``count`` faults that depend only on the arguments.

    Each of ``kinds`` occurs if ``count`` allows it. Faults that end the run come last, so that one worker and
    the coordinator live through all others.
    """
    rng = random.Random(seed)
    names = rng.sample(kinds, min(count, len(kinds)))
    names += rng.choices(kinds, [KINDS[kind] for kind in kinds], k=count - len(names))
    rng.shuffle(names)
    names.sort(key=lambda kind: kind in ENDS_THE_RUN)
    return [Fault(kind, tuple(rng.sample(range(HOSTS), HOSTS)), rng.random(), rng.random()) for kind in names]
