"""What noisy updates say about one party, as (epsilon, delta): counted by the dp-accounting package.

Two runs whose parties differ in one end in the same model with chances that differ by a factor of e^epsilon
at most, but for a chance of delta. Dwork, Roth: The Algorithmic Foundations of Differential Privacy, 2014;
Mironov: Rényi Differential Privacy, 2017; Abadi et al.: Deep Learning with Differential Privacy, CCS 2016.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import ConfigError
from hpc_fl.privacy.record import Event, Relation

if TYPE_CHECKING:
    from dp_accounting import DpEvent, NeighboringRelation

_MOST: Final = 1e4
_STEPS: Final = 60


def dp_accounting() -> Any:
    """The package. Raises :class:`ConfigError` where it is not installed."""
    try:
        import dp_accounting as package
    except ImportError as error:
        raise ConfigError(
            f"epsilon is counted by dp-accounting: pip install 'hpc_fl[privacy]' ({error})"
        ) from error
    return package


@dataclass(frozen=True)
class Release:
    """What a round gives away: a sum to which each party adds a vector of length 1 at most, with Gaussian
    noise of the deviation ``noise``.

    ``rate``: with which chance a party takes part, each by itself (Poisson). ``drawn``: instead, how many of
    how many parties take part. None: who takes part is known, or always the same.
    """

    noise: float
    rate: float | None = None
    drawn: tuple[int, int] | None = None

    def epsilon(self, rounds: int, delta: float) -> float:
        """After so many rounds, by Rényi's divergences, which add up from round to round."""
        if not self.noise or not rounds:
            return inf if rounds else 0.0
        orders, divergences = _divergences(self)
        return float(dp_accounting().rdp.compute_epsilon(orders, rounds * divergences, delta)[0])

    def tight_epsilon(self, rounds: int, delta: float) -> float | None:
        """The same by the distribution of the privacy loss, which gives a smaller number and takes longer;
        None where the package does not know it: for ``drawn``, and for noise or rounds that need more memory
        than there is.
        """
        if self.drawn is not None:
            return None
        package = dp_accounting()
        event, relation = self.event(package)
        accountant = package.pld.PLDAccountant(neighboring_relation=relation)
        try:
            return float(accountant.compose(event, rounds).get_epsilon(delta))
        except (MemoryError, ValueError, OverflowError):
            return None

    def event(self, package: Any) -> tuple[DpEvent, NeighboringRelation]:
        """One round, in the package's words."""
        relations = package.NeighboringRelation
        if self.drawn is not None:
            # Another party in the place of one: both move the sum, by 2 at most. The package takes 1.
            event = package.GaussianDpEvent(self.noise / 2)
            size, parties = self.drawn
            return package.SampledWithoutReplacementDpEvent(parties, size, event), relations.REPLACE_ONE
        event = package.GaussianDpEvent(self.noise)
        if self.rate is not None:
            event = package.PoissonSampledDpEvent(self.rate, event)
        return event, relations.ADD_OR_REMOVE_ONE


@lru_cache
def _divergences(release: Release) -> tuple[Any, NDArray[np.float64]]:
    """Of one round, by order."""
    event, relation = release.event(package := dp_accounting())
    accountant = package.rdp.RdpAccountant(neighboring_relation=relation).compose(event)
    return accountant._orders, accountant._rdp


def noise_for(release: Release, epsilon: float, rounds: int, delta: float) -> float:
    """The least noise, to a thousandth, with which so many rounds stay within a budget. Raises
    :class:`ConfigError` where no noise up to 10,000 is enough.
    """

    def enough(noise: float) -> bool:
        return replace(release, noise=noise).epsilon(rounds, delta) <= epsilon

    if not enough(_MOST):
        raise ConfigError(f"epsilon {epsilon:g} at delta {delta:g}: not within reach in {rounds} rounds")
    low, high = 0.0, _MOST
    for _ in range(_STEPS):
        middle = (low + high) / 2
        low, high = (low, middle) if enough(middle) else (middle, high)
        if high - low < 1e-3 * high:
            break
    return high


def relation_of(calls: Mapping[Event, int]) -> Relation:
    """Return the neighbouring relation under which all of the calls have a bound."""
    replaces = any(event.relation == "replace_one" or event.drawn is not None for event in calls)
    return "replace_one" if replaces else "add_or_remove"


def epsilon_of(calls: Mapping[Event, int], delta: float) -> float:
    """Return the epsilon at ``delta`` of a composition of calls, under :func:`relation_of` them."""
    replaces, total, orders = relation_of(calls) == "replace_one", 0.0, None
    for event, count in calls.items():
        if event.drawn is not None:
            release = Release(event.multiplier, drawn=event.drawn)
        else:
            release = Release(event.multiplier / 2) if replaces else Release(event.multiplier, event.rate)
        orders, divergences = _divergences(release)
        total = total + count * divergences
    return 0.0 if orders is None else float(dp_accounting().rdp.compute_epsilon(orders, total, delta)[0])


def calibrate(calls: Callable[[float], Mapping[Event, int]], epsilon: float, delta: float) -> float:
    """Return the smallest noise multiplier, to a thousandth, whose ``calls`` stay within a budget."""
    if epsilon_of(calls(_MOST), delta) > epsilon:
        raise ConfigError(f"epsilon {epsilon:g} at delta {delta:g}: not within reach")
    low, high = 1e-3, _MOST
    while high > 1.001 * low:
        middle = (low * high) ** 0.5
        low, high = (low, middle) if epsilon_of(calls(middle), delta) <= epsilon else (middle, high)
    return high
