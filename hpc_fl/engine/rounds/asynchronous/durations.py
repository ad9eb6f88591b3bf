"""Simulated durations of the parties' local training."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import cos, exp, log, pi, sqrt

from hpc_fl.core.rng import key
from hpc_fl.training.seeding import Stream


@dataclass(frozen=True)
class Durations:
    """The simulated seconds that each party needs for one local round, including communication.

    Sequences that are indexed by party have one entry per party, or a single entry for all.

    Attributes:
        periods: The mean duration for each party.
        seed: The seed of the draws.
        law: The distribution around the mean: ``constant``, ``exponential`` or ``lognormal``.
        spread: The standard deviation of the logarithm, for ``lognormal``.
        links: The seconds that communication adds for each party.
        trace: Recorded durations for each party, which are used cyclically instead of draws.
    """

    periods: Sequence[float]
    seed: int
    law: str = "constant"
    spread: float = 0.5
    links: Sequence[float] = (0.0,)
    trace: Sequence[Sequence[float]] = ()

    def of(self, party: int, turn: int) -> float:
        """Return the duration of the party's local round number ``turn``, counted from 0."""
        link = self.links[party % len(self.links)]
        if self.trace:
            recorded = self.trace[party % len(self.trace)]
            return recorded[turn % len(recorded)] + link
        mean = self.periods[party % len(self.periods)]
        if self.law == "constant":
            return mean + link
        bits = key(self.seed, Stream.PACE, party, turn)
        uniform = ((bits >> 11) + 0.5) * 2.0**-53  # The top 53 bits, as a number that is never 0.
        if self.law == "exponential":
            return -log(uniform) * mean + link
        # The Box-Muller transform. Subtracting spread^2 / 2 gives the lognormal factor a mean of 1.
        normal = sqrt(-2 * log(uniform)) * cos(2 * pi * key(bits) * 2.0**-64)
        return mean * exp(self.spread * normal - self.spread**2 / 2) + link
