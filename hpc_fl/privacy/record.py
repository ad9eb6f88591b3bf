"""The record of the noise mechanism's calls, from which every reported epsilon is computed.

There is one record per rank. :mod:`hpc_fl.privacy.mechanism` writes to it, and the accountant reads the sum
of all ranks' records.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass
from functools import cached_property
from typing import Literal, Protocol

import numpy as np
from numpy.typing import ArrayLike

from hpc_fl.errors import ConfigError

Unit = Literal["sample", "party"]
Relation = Literal["add_or_remove", "replace_one"]
Group = int | str | None
"""The units that a call concerns. A party id stands for the samples of that party, and a string for any other
set of units. Groups must be disjoint. None stands for every unit, so such a call counts for every group.
"""


@dataclass(frozen=True)
class Event:
    """The privacy parameters of one call of the Gaussian mechanism.

    Attributes:
        unit: The protected unit, whose contribution is clipped.
        multiplier: The standard deviation of the noise divided by the clipping norm.
        relation: The neighbouring relation. A call that is private under ``add_or_remove`` is also private
            under ``replace_one``, with twice the sensitivity. Shuffled batches need ``replace_one``.
        rate: The probability with which each unit took part, independently and in secret (Poisson sampling).
        drawn: ``(size, population)`` if the units were drawn in secret, uniformly and without replacement.
        participants: For party-level events, the multiplier that holds against the other ranks, which know
            the cohort and their own noise. None means that they see updates without noise.
    """

    unit: Unit
    multiplier: float
    relation: Relation = "add_or_remove"
    rate: float | None = None
    drawn: tuple[int, int] | None = None
    participants: float | None = None

    def __hash__(self) -> int:
        return self._hash  # The accountant hashes an event several times for each party in every round.

    @cached_property
    def _hash(self) -> int:
        return hash(astuple(self))


Calls = Counter[tuple[Group, Event]]
"""The number of times that each group was exposed to each event."""


class Guard(Protocol):
    """Enforces a budget on the calls that are about to be recorded."""

    def admit(self, event: Event, group: Group, count: int) -> None:
        """Make sure that the calls are charged even after a crash, or raise if they exceed the budget."""
        ...


class PrivacyRecord:
    """Counts this rank's calls of the mechanism. All methods may be called from any thread.

    Attributes:
        guard: Admits each call before it is counted, and so before its result exists. The privacy callback
            installs it.
        lock: Held while a call is admitted and counted.
        party_state: Names the state that parties carry between rounds. A run with secret cohorts of a fixed
            size installs it, because that state reveals the draws.
    """

    def __init__(self) -> None:
        self.guard: Guard | None = None
        self.lock = threading.RLock()
        self.party_state: Callable[[], Sequence[str]] = tuple
        self._calls: Calls = Counter()
        self._forecasts: dict[tuple[str, Group], Mapping[Event, int]] = {}
        self._next_round: Calls | None = None
        self._unbounded: dict[str, None] = {}

    def add(self, event: Event, group: Group = None, count: int = 1) -> None:
        """Count calls of the mechanism. The counts of all ranks add up, so only one rank counts a joint call.

        Args:
            event: The parameters of the calls.
            group: The units that the calls concern.
            count: The number of calls.

        Raises:
            PrivacyError: If the calls would exceed the run's budget.
        """
        if count <= 0:
            return
        with self.lock:
            if self.guard is not None:
                self.guard.admit(event, group, count)
            self._calls[group, event] += count

    def forecast(self, source: str, calls: Mapping[Event, int], group: Group = None) -> None:
        """Declare the most that one round can cost a group. This replaces the source's earlier forecast.

        A forecast decides when a run with a budget stops, and is charged for a round that crashed.

        Args:
            source: The name of the component that makes the calls.
            calls: An upper bound on the count of each event in one round.
            group: The units that the calls concern.
        """
        with self.lock:
            if self._forecasts.get((source, group)) != calls:
                self._forecasts[source, group] = dict(calls)
                self._next_round = None

    def no_bound(self, reason: str) -> None:
        """Declare that no epsilon holds for this run. ``reason`` is a clause that can follow "because"."""
        with self.lock:
            self._unbounded[reason] = None

    def calls(self) -> Calls:
        """Return a copy of the counts."""
        with self.lock:
            return self._calls.copy()

    def next_round(self) -> Calls:
        """Return the sum of all forecasts. It is the same object until one changes, so do not modify it."""
        with self.lock:
            if self._next_round is None:
                self._next_round = Counter()
                for (_, group), calls in self._forecasts.items():
                    self._next_round.update({(group, event): n for event, n in calls.items() if n})
            return self._next_round

    @property
    def unbounded(self) -> tuple[str, ...]:
        """The reasons why no epsilon holds. Empty if there are none."""
        with self.lock:
            return tuple(self._unbounded)


class SampleUses:
    """Counts how often each sample entered a call, where calls see batches that were not drawn in secret.

    Calls on disjoint batches compose in parallel, so the cost is that of the most used sample. Create one
    instance per party and round.

    Args:
        samples: The number of samples. Indices are below this number.
    """

    def __init__(self, samples: int) -> None:
        self._uses = np.zeros(samples, np.int64)
        self._most = 0

    def add(self, indices: ArrayLike) -> int:
        """Count one call on the samples at ``indices``, and return the number of events that it adds.

        A sample that occurs k times in one call moves the sum k times as far, which costs k squared events.
        """
        samples, times = np.unique(np.asarray(indices, np.int64), return_counts=True)
        self._uses[samples] += times**2
        before = self._most
        self._most = int(self._uses[samples].max(initial=self._most))
        return self._most - before


def no_guarantee_error(reasons: Iterable[str], advice: str) -> ConfigError:
    """Return the refusal of a run with noise for which no epsilon holds. ``advice`` ends its message."""
    return ConfigError(
        f"this run adds noise, but no epsilon holds for it, because {'; and '.join(reasons)}. {advice}"
    )
