"""Converts calls of the Gaussian mechanism to (epsilon, delta) with the dp-accounting package.

Calls are composed by Rényi differential privacy (RDP). Dwork, Roth: The Algorithmic Foundations of
Differential Privacy, 2014; Mironov: Rényi Differential Privacy, 2017; Abadi et al.: Deep Learning with
Differential Privacy, CCS 2016.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf, log, sqrt
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import ConfigError
from hpc_fl.privacy.record import Event, Relation

if TYPE_CHECKING:
    from dp_accounting import DpEvent, NeighboringRelation

RELATIONS: Final[Mapping[Relation, str]] = {"add_or_remove": "added or removed", "replace_one": "replaced"}
"""How each neighbouring relation changes one unit, to complete "one sample is ..."."""
_SMALLEST_MULTIPLIER: Final = 1e-14
_LARGEST_MULTIPLIER: Final = 1e4
_TOLERANCE: Final = 1.0005
"""Calibration ends when the ratio of a sufficient and an insufficient multiplier is at most this."""
_SECANTS: Final = 8
"""The number of secant steps after which calibration falls back to bisection."""


def dp_accounting() -> Any:
    """Import the dp-accounting package, or raise a :class:`ConfigError` that says how to install it."""
    try:
        import dp_accounting as package
    except ImportError as error:
        raise ConfigError(
            f"epsilon is counted by dp-accounting: pip install 'hpc_fl[privacy]' ({error})"
        ) from error
    logging.getLogger("absl").addFilter(_is_not_about_convergence)
    # absl's own functions call logging.basicConfig(), after which hpc_fl's warnings would be printed twice.
    package.rdp.rdp_privacy_accountant.logging = logging.getLogger("absl")
    return package


def _is_not_about_convergence(record: logging.LogRecord) -> bool:
    """Drop the package's warnings that it skips an order, which can only make the bound larger."""
    return "failed to converge" not in str(record.msg)


@dataclass(frozen=True)
class Release:
    """A noisy sum to which each unit contributes a vector with an L2 norm of at most 1.

    The neighbouring relation is ``replace_one`` if ``drawn`` is given, and ``add_or_remove`` otherwise.

    Args:
        noise: The standard deviation of the Gaussian noise.
        rate: The probability with which each unit takes part (Poisson sampling).
        drawn: ``(size, population)`` of a sample without replacement. Without ``rate`` and ``drawn``, no
            amplification by sampling is assumed.
    """

    noise: float
    rate: float | None = None
    drawn: tuple[int, int] | None = None

    @property
    def relation(self) -> Relation:
        """The neighbouring relation of this release's epsilons."""
        return "add_or_remove" if self.drawn is None else "replace_one"

    def epsilon(self, rounds: int, delta: float) -> float:
        """Return the RDP bound on epsilon at ``delta`` for ``rounds`` releases."""
        if not self.noise or not rounds:
            return inf if rounds else 0.0
        return _composed(((self, rounds),), delta)

    def tight_epsilon(self, rounds: int, delta: float) -> float | None:
        """Return the smaller and slower bound from the privacy loss distribution (PLD).

        The result is None for ``drawn``, and where the distribution does not fit into memory.
        """
        if self.drawn is not None:
            return None
        package = dp_accounting()
        event, relation = self.event(package)
        accountant = package.pld.PLDAccountant(neighboring_relation=relation)
        try:
            return float(accountant.compose(event, rounds).get_epsilon(delta))
        except MemoryError, ValueError, OverflowError:
            return None

    def event(self, package: Any) -> tuple[DpEvent, NeighboringRelation]:
        """Describe one release in the types of dp-accounting."""
        relations = package.NeighboringRelation
        if self.drawn is not None:
            # Replacing a unit moves the sum by up to 2, and the package assumes 1.
            event = package.GaussianDpEvent(self.noise / 2)
            size, parties = self.drawn
            return package.SampledWithoutReplacementDpEvent(parties, size, event), relations.REPLACE_ONE
        event = package.GaussianDpEvent(self.noise)
        if self.rate is not None:
            event = package.PoissonSampledDpEvent(self.rate, event)
        return event, relations.ADD_OR_REMOVE_ONE


def relation_of(events: Iterable[Event]) -> Relation:
    """Return the neighbouring relation under which all of the events have a bound."""
    replaces = any(event.relation == "replace_one" or event.drawn is not None for event in events)
    return "replace_one" if replaces else "add_or_remove"


def epsilon_of(calls: Mapping[Event, int], delta: float, relation: Relation | None = None) -> float:
    """Compose calls of the mechanism that concern the same unit.

    Args:
        calls: The number of calls of each event.
        delta: The delta of (epsilon, delta)-differential privacy.
        relation: ``replace_one`` asks for that relation even if the calls have a bound under
            ``add_or_remove``. Poisson sampling gives no amplification under ``replace_one``.

    Returns:
        The RDP bound on epsilon, which is 0 without calls.
    """
    replaces = "replace_one" in (relation, relation_of(calls))
    releases = tuple((_release(event, replaces), count) for event, count in calls.items() if count)
    return _composed(releases, delta) if releases else 0.0


def _release(event: Event, replaces: bool) -> Release:
    """Return the release for an event, under ``replace_one`` if ``replaces``, and else ``add_or_remove``."""
    if event.drawn is not None:
        return Release(event.multiplier, drawn=event.drawn)
    if replaces:
        # Replacing a unit doubles the sensitivity, which is the same as halving the noise.
        return Release(event.multiplier / 2)
    return Release(event.multiplier, event.rate)


class _Divergences(NamedTuple):
    """The Rényi divergences of one release, and their orders."""

    orders: Any
    values: NDArray[np.float64]


@lru_cache(1 << 12)
def _composed(releases: tuple[tuple[Release, int], ...], delta: float) -> float:
    """Return the epsilon of (release, count) pairs, whose Rényi divergences add up at each order."""
    first_release, _ = releases[0]
    orders = _divergences(first_release).orders  # All releases have the same orders.
    total = sum(count * _divergences(release).values for release, count in releases)
    return float(dp_accounting().rdp.compute_epsilon(orders, total, delta)[0])


@lru_cache(1 << 14)
def _divergences(release: Release) -> _Divergences:
    package = dp_accounting()
    event, relation = release.event(package)
    accountant = package.rdp.RdpAccountant(neighboring_relation=relation).compose(event)
    return _Divergences(accountant._orders, accountant._rdp)


def calibrate(calls: Callable[[float], Mapping[Event, int]], epsilon: float, delta: float) -> float:
    """Find the smallest noise multiplier, to a thousandth, that stays within a budget.

    Args:
        calls: Returns the calls of the whole run, given the noise multiplier.
        epsilon: The budget.
        delta: The delta of (epsilon, delta)-differential privacy.

    Raises:
        ConfigError: If no multiplier up to 10,000 is enough.
    """
    return _smallest_noise(lambda noise: epsilon_of(calls(noise), delta), epsilon, delta)


def noise_for(release: Release, epsilon: float, rounds: int, delta: float) -> float:
    """Return the smallest ``noise`` for ``rounds`` releases like ``release``; see :func:`calibrate`."""
    return _smallest_noise(lambda noise: replace(release, noise=noise).epsilon(rounds, delta), epsilon, delta)


def _smallest_noise(cost: Callable[[float], float], epsilon: float, delta: float) -> float:
    """Return the smallest multiplier whose ``cost``, which falls as noise grows, is at most ``epsilon``."""
    if (least := cost(_LARGEST_MULTIPLIER)) > epsilon:
        raise ConfigError(
            f"epsilon {epsilon:g} at delta {delta:g} is not within reach: a noise multiplier of "
            f"{_LARGEST_MULTIPLIER:g} still costs {least:.3g}. Use a larger epsilon or fewer rounds."
        )

    # Bracket the answer between powers of ten: `high` is enough noise, and `low` is not.
    high = _LARGEST_MULTIPLIER
    while (low := high / 10) > _SMALLEST_MULTIPLIER and cost(low) <= epsilon:
        high = low

    # A subsampled cost is slow to compute. It is nearly a power of the noise, so a few secants find the root.
    points = (high, low)
    step = 0
    while high > _TOLERANCE * low:
        older, newer = points
        guess: float | None = None
        if step < _SECANTS:
            guess = _secant((older, cost(older)), (newer, cost(newer)), epsilon)
        if guess is None or not low <= guess <= high:
            guess = sqrt(low * high)  # bisection on a logarithmic scale
        # Keep the guess away from both ends, so that every step shrinks the bracket.
        guess = min(max(guess, low * sqrt(_TOLERANCE)), high / sqrt(_TOLERANCE))
        if cost(guess) <= epsilon:
            high = guess
        else:
            low = guess
        points = (newer, guess)
        step += 1
    return high


def _secant(first: tuple[float, float], second: tuple[float, float], epsilon: float) -> float | None:
    """Return the noise at which the power law through two (noise, cost) points costs ``epsilon``, if any."""
    noise_a, cost_a = first
    noise_b, cost_b = second
    try:
        return float(noise_b * (epsilon / cost_b) ** (log(noise_b / noise_a) / log(cost_b / cost_a)))
    except ArithmeticError, ValueError:
        return None
