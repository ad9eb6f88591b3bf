"""The accountant of earlier releases, which counts equal rounds. Runs use the privacy callback instead."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hpc_fl.errors import ConfigError
from hpc_fl.privacy.accounting import Release


@dataclass
class PrivacyBudget:
    """Counts ``released`` noisy rounds, those that were repeated after a failure too, each of which tells so
    many ``times`` something ``of`` a party, or of a sample. ``keep``: writes the number where the next
    session finds it.

    ``outside``: what a round tells those who get the model and do not know who took part. ``inside``: what
    it tells the other parties, who do; None: the updates themselves. ``epsilon``: what may be told, at
    ``delta``; None: it is only counted. Raises :class:`ConfigError` where one round tells more.
    """

    outside: Release
    inside: Release | None
    delta: float
    epsilon: float | None = None
    released: int = 0
    times: int = 1
    of: str = "party"
    keep: Callable[[int], None] = lambda _: None

    def __post_init__(self) -> None:
        if (
            self.epsilon is not None
            and not self.released
            and (first := self.outside.epsilon(self.times, self.delta)) > self.epsilon
        ):
            raise ConfigError(
                f"privacy.epsilon: got {self.epsilon:g}, and the first round alone comes to {first:.3g}: "
                "take more noise (exchange.transforms); hpc-fl epsilon says how much"
            )

    def count(self) -> None:
        """One more, from before it begins: nobody knows how far a round came that was cut off."""
        self.released += 1
        self.keep(self.released)

    @property
    def spent(self) -> str | None:
        """Why there can be no further round; None where there can."""
        if self.epsilon is None or self._after(self.released + 1) <= self.epsilon:
            return None
        return f"privacy budget spent: epsilon {self._told(self.outside):.3g} of {self.epsilon:g}"

    def _told(self, release: Release) -> float:
        return release.epsilon(self.released * self.times, self.delta)

    def _after(self, rounds: int) -> float:
        return self.outside.epsilon(rounds * self.times, self.delta)

    def __str__(self) -> str:
        """For people: what the run has said."""
        inside = "no epsilon" if self.inside is None else f"{self._told(self.inside):.3g}"
        return (
            f"epsilon {self._told(self.outside):.3g} of a {self.of} at delta {self.delta:g}; against "
            f"participants {inside}"
        )

    def record(self) -> dict[str, Any]:
        """After a round, for its record. Participants: None where they see updates without noise."""
        inside = None if self.inside is None else self._told(self.inside)
        return {
            "epsilon": self._told(self.outside),
            "epsilon_participants": inside,
            "epsilon_of": self.of,
            "delta": self.delta,
            "releases": self.released,
        }
