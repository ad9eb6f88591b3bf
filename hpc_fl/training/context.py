"""The description of a round that strategies, transforms and aggregators can read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from copy import copy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.training.executor import LocalWork, step_count
from hpc_fl.training.optim import OptimizerSpec

_SHORTEST_STEP: Final = 1e-15


class ByParty(Mapping[int, float]):
    """A lazy mapping from ``parties`` to the numbers that ``find`` computes on first use."""

    def __init__(self, parties: Sequence[int], find: Callable[[], Sequence[float]]) -> None:
        self._parties = parties
        self._find = find
        self._numbers: dict[int, float] | None = None

    def __getitem__(self, party: int) -> float:
        if self._numbers is None:
            self._numbers = dict(zip(self._parties, self._find(), strict=True))
        return self._numbers[party]

    def __iter__(self) -> Iterator[int]:
        return iter(self._parties)

    def __len__(self) -> int:
        return len(self._parties)


@dataclass(frozen=True)
class Round:
    """One round.

    Attributes:
        number: The round's number, from 0.
        seed: The run's seed.
        cohort: The parties that were asked to train.
        parties: The number of parties in the run.
        counted: The parties whose update is in the result. It is empty until the exchange has finished.
        local_lr: The mean local learning rate of the round.
        steps: Each cohort party's effective number of local steps: the number of plain SGD steps at
            ``local_lr`` that cover the same distance along a constant gradient.
        weights: Each cohort party's weight in the mean.
        total: The sum of the weights of all parties in the run.
        ages: Each cohort party's staleness, in versions of the global model.
        agreed: The global model (n,) at the start of the round.
        expected: The mean size of a cohort.
        applied: After the exchange, each counted hosted party's tracked rows as the server accepted them.
        robust: Whether a robust rule aggregates the updates.
        sparse: Whether the codec sends only some elements, so that a zero in the aggregate means unsent.
        lookahead: The rounds by which a server step with momentum is to extrapolate, because error feedback
            delays the aggregate. See :func:`hpc_fl.strategies.momentum.newest_share`.
        optimizer: The local optimiser with its schedule.
        undelayed: The ascending ranges of the aggregate that bypass the codec, and so need no ``lookahead``.
    """

    number: int = 0
    seed: int = 0
    cohort: tuple[int, ...] = ()
    parties: int = 0
    counted: tuple[int, ...] = ()
    local_lr: float = 0.0
    steps: Mapping[int, float] = field(default_factory=dict)
    weights: Mapping[int, float] = field(default_factory=dict)
    total: float = 0.0
    ages: Mapping[int, int] = field(default_factory=dict)
    agreed: Tensor | None = field(default=None, compare=False, repr=False)
    expected: float = 1.0
    applied: Mapping[int, Mapping[str, Tensor]] = field(default_factory=dict, compare=False, repr=False)
    robust: bool = False
    sparse: bool = False
    lookahead: float = 0.0
    optimizer: OptimizerSpec | None = field(default=None, compare=False, repr=False)
    undelayed: Sequence[slice] = field(default=(), compare=False, repr=False)

    def scheduled(self, lr: float) -> float:
        """Return this round's value of a learning rate that starts at ``lr`` and follows the schedule."""
        return lr if self.optimizer is None else self.optimizer.scheduled(lr, self.number)

    def step_length(self, party: int) -> float:
        """Return the party's steps times the learning rate, or 0 if that is negligible."""
        # A party without steps counts as having taken one.
        length = self.local_lr * (self.steps[party] or 1.0)
        return length if length > _SHORTEST_STEP else 0.0

    @property
    def share(self) -> float:
        """The counted parties' share of the weight of all parties."""
        return sum(self.weights[party] for party in self.counted) / self.total

    def ended(self, came: Set[int], left_out: Set[int]) -> Round:
        """Return the finished round, given the parties that were in time and those that were excluded."""
        counted = [
            party for party in self.cohort if party in came and party not in left_out and self.weights[party]
        ]
        return self.updated(counted=tuple(counted))

    def updated(self, **changes: object) -> Round:
        """Return a copy with some attributes changed. This is several times faster than ``replace``."""
        return copy_with(self, **changes)


def round_of(
    work: LocalWork,
    number: int,
    cohort: tuple[int, ...],
    samples: NDArray[np.int64],
    weights: NDArray[np.float32],
    total: float,
) -> Round:
    """Describe a round before it begins. ``samples`` covers all parties, and ``weights`` the cohort."""
    optimizer = work.optimizer
    local_steps = step_count(work, number)

    def steps() -> list[float]:
        step_counts = local_steps.total(samples[list(cohort)], cohort).tolist()
        return [optimizer.reach(count, number) for count in step_counts]

    return Round(
        number=number,
        seed=work.seed,
        cohort=cohort,
        parties=len(samples),
        local_lr=optimizer.learning_rate(number),
        steps=ByParty(cohort, steps),
        weights=ByParty(cohort, weights.tolist),
        total=total,
        optimizer=optimizer,
    )


def with_round[S](component: S, round_: Round) -> S:
    """Return a copy of a strategy, transform or aggregator with its ``round`` set, if its class has one."""
    kind: type = type(component)
    if not hasattr(kind, "round"):
        return component
    if not _customises_copying(kind):
        return copy_with(component, round=round_)
    bound = copy(component)
    # The class may be a frozen dataclass.
    object.__setattr__(bound, "round", round_)
    return bound


def copy_with[S](original: S, /, **changes: object) -> S:
    """Return a shallow copy with some attributes changed, of an object whose state is its ``__dict__``.

    This is several times faster than ``copy.copy`` and ``dataclasses.replace``.
    """
    result = object.__new__(type(original))
    result.__dict__.update(original.__dict__, **changes)
    return result


@lru_cache(maxsize=256)
def _customises_copying(kind: type) -> bool:
    """Return whether a class has slots, or methods that take part in ``copy.copy``."""
    names = "__slots__", "__new__", "__copy__", "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"
    return any(vars(base).get(name) for base in kind.__mro__[:-1] for name in names)
