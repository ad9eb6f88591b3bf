"""The scheduler interface, in its synchronous form and as the base class of the asynchronous modes.

Model versions are numbered by rounds: round r turns version r into version r + 1. The staleness of an update
is the number of versions that appeared while its party was training.

With a buffer of all parties and no staleness, ``fedbuff`` equals FedAvg, and so does ``ssp`` with bound 0.

Under ``ssp`` and ``admm``, an arrival adds its update times its party's share of all weight to the model.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core.state import State
from hpc_fl.engine.rounds.registry import Placement, StateRegistry
from hpc_fl.training.context import Round
from hpc_fl.training.executor import StepHook

MakeHook = Callable[[], StepHook | None]
"""Builds the step hook for parties that start training from the current global model."""


class Scheduler:
    """The synchronous scheduler: every party of the cohort starts from the current global model.

    Every rank must make the same calls.

    Attributes:
        additive: Whether each update is scaled by its party's share of the total weight, so that one update
            from every party adds up to one round of FedAvg.
        from_start: Whether an update is measured from the version that its party started from. Otherwise the
            strategy decides between that version and the current one.
    """

    additive = False
    from_start = False

    def register_state(self, registry: StateRegistry, placement: Placement) -> None:
        """Register the state for checkpoints. ``placement`` puts model-sized tensors on their devices."""

    def begin_round(self, round_: int, params: Tensor, make_hook: MakeHook) -> None:
        """Run before the round's cohort is requested. ``params`` (n,) is the global model."""

    def staleness(self, round_: int) -> Mapping[int, int]:
        """Return the staleness of each party of the round. Empty if no update can be stale."""
        return {}

    def starts(self, parties: Sequence[int], round_: int) -> list[Tensor]:
        """Return the model from which each of these hosted parties started. Empty if none is stale."""
        return []

    def statistics_rate(self, round_: Round) -> float:
        """Return how far the averaged buffers (BatchNorm statistics) move towards the round's mean."""
        return 1.0

    def end_round(self, round_: int, params: Tensor, make_hook: MakeHook) -> None:
        """Run when the round has produced ``params`` (n,), the next version."""

    def metrics(self) -> dict[str, Any]:
        """Return the entries for the record of the round that ended last."""
        return {}

    def close(self) -> None:
        """Stop any training in flight on this rank. This is not a collective call."""


@dataclass(frozen=True)
class Arrivals:
    """The updates that form one round.

    Attributes:
        started: For each party, the version from which it started.
        seconds: The time at which the round is complete.
        in_flight: The versions from which other parties are still training.
        concurrency: The number of parties that were training at the same time.
        pulls: For each party under ``pace.push`` or ``pace.pull``, the version that it pulled before each
            local round, or None where it continued with its own model.
        repeats: For each party that arrived more than once, the start versions of its further updates.
        spans: For each party, the times at which it started and arrived.
    """

    started: Mapping[int, int]
    seconds: float
    in_flight: frozenset[int] = frozenset()
    concurrency: int = 0
    pulls: Mapping[int, tuple[int | None, ...]] = field(default_factory=dict)
    repeats: Mapping[int, tuple[int, ...]] = field(default_factory=dict)
    spans: Mapping[int, tuple[float, float]] = field(default_factory=dict)

    @property
    def parties(self) -> tuple[int, ...]:
        """The ids of the parties, in ascending order."""
        return tuple(sorted(self.started))


class ArrivalScheduler(Scheduler, ABC):
    """A scheduler whose rounds consist of the updates that have arrived. It also serves as the cohort.

    Attributes:
        virtual_time: Whether arrival times are simulated.
        stale_models: The earlier versions from which parties are still training, by number.
    """

    virtual_time = True

    def __init__(self) -> None:
        self.stale_models: dict[int, Tensor] = {}
        self._rounds: list[Arrivals] = []
        self._current = torch.empty(0, dtype=torch.float32)
        self._published = -1
        self._ended: tuple[int, Arrivals] | None = None

    def arrivals(self, round_: int) -> Arrivals:
        """Return the updates that form a round."""
        while len(self._rounds) <= round_:
            self._rounds.append(self._next(len(self._rounds)))
        return self._rounds[round_]

    @abstractmethod
    def _next(self, round_: int) -> Arrivals:
        """Compute the arrivals of a round. Rounds are requested once each, in ascending order."""

    @abstractmethod
    def expected(self) -> int:
        """Return the expected number of parties in a round."""

    def __call__(self, round_: int) -> tuple[int, ...]:
        """Return the parties of a round, in ascending order."""
        return self.arrivals(round_).parties

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the parties' weights: ``base`` for each arrival, discounted if late work is kept."""
        arrivals = self.arrivals(round_)
        if arrivals.repeats:
            update_counts = [1 + len(arrivals.repeats.get(party, ())) for party in parties]
            return base * np.array(update_counts, np.float32)
        if self.from_start:
            # A late update is discounted by 1 / sqrt(1 + staleness).
            rounds_taken = [round_ - arrivals.started[party] + 1 for party in parties]
            return base * np.array(rounds_taken, np.float32) ** -0.5
        return base

    def register_state(self, registry: StateRegistry, placement: Placement) -> None:
        registry.add_shared("version", self._state, self._restore, placement)

    def _state(self) -> State:
        return {str(version): model for version, model in self.stale_models.items()}

    def _restore(self, state: State) -> None:
        self.stale_models = {int(version): model for version, model in state.items()}

    def begin_round(self, round_: int, params: Tensor, make_hook: MakeHook) -> None:
        if self._published != round_:  # the first round after a start or a resume
            self._published = round_
            self._publish(round_, params, make_hook, None)

    def end_round(self, round_: int, params: Tensor, make_hook: MakeHook) -> None:
        arrivals = self.arrivals(round_)
        self._ended = (round_, arrivals)
        self._published = round_ + 1
        self._publish(round_ + 1, params, make_hook, arrivals)

    def _publish(self, version: int, params: Tensor, make_hook: MakeHook, used: Arrivals | None) -> None:
        """Make ``params`` the version from which parties start. ``used`` are the updates that produced it."""
        coming = self.arrivals(version)
        # Keep only the versions that the coming round, or a party that is still training, starts from.
        needed = {*coming.started.values(), *coming.in_flight, *chain.from_iterable(coming.pulls.values())}
        self._current = params
        self.stale_models = {number: model for number, model in self.stale_models.items() if number in needed}
        # A copy is needed only if some party still trains from this version after the coming round.
        if version in coming.in_flight:
            self.stale_models[version] = params.clone()

    def staleness(self, round_: int) -> Mapping[int, int]:
        return _staleness(round_, self.arrivals(round_))

    def starts(self, parties: Sequence[int], round_: int) -> list[Tensor]:
        versions = [self.arrivals(round_).started[party] for party in parties]
        if self.stale_models.keys().isdisjoint(versions):
            return []
        return [*map(self.model, versions)]

    def model(self, version: int) -> Tensor:
        """Return the current version, or an earlier one from which a party of the current round started."""
        return self.stale_models.get(version, self._current)

    def pulled(self, party: int, round_: int) -> Iterator[Tensor | None]:
        """Yield the model that a party pulled before each local round, or None where it kept its own."""
        for version in self.arrivals(round_).pulls[party]:
            yield None if version is None else self.model(version)

    def statistics_rate(self, round_: Round) -> float:
        """Return the round's share of the parties in flight, or of all parties if updates are additive.

        The statistics thus follow a moving average over one generation of arrivals, however many parties are
        idle. In the first rounds the average is over the arrivals so far, because the initial values of the
        buffers are not an estimate.
        """
        concurrency = self.arrivals(round_.number).concurrency
        if self.additive:
            return round_.share
        if not concurrency:
            return 1.0
        return min(1.0, max(round_.share * round_.parties / concurrency, 1 / (round_.number + 1)))

    def metrics(self) -> dict[str, Any]:
        if self._ended is None:
            return {}
        round_, arrivals = self._ended
        staleness = list(_staleness(round_, arrivals).values())
        entries: dict[str, Any] = {"ages": staleness}
        if arrivals.spans:
            entries["spans"] = [[round(at, 4) for at in arrivals.spans[party]] for party in arrivals.parties]
        entries["staleness"] = sum(staleness) / max(1, len(staleness))
        if self.virtual_time:
            entries["virtual_seconds"] = arrivals.seconds
        return entries


def _staleness(round_: int, arrivals: Arrivals) -> dict[int, int]:
    return {party: round_ - arrivals.started[party] for party in arrivals.parties}
