"""The accountant of earlier releases, which counts equal rounds. Runs use the privacy callback instead."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hpc_fl.errors import ConfigError
from hpc_fl.privacy.accounting import Release


@dataclass
class PrivacyBudget:
    """Counts the privacy loss of noisy rounds.

    Attributes:
        outside: What a round reveals to those who get the model and do not know who took part.
        inside: What a round reveals to the other parties, who do know. None means that they see the updates.
        epsilon: The budget at ``delta``. With None, the loss is only counted.
        released: The number of noisy rounds, including those that were repeated after a failure.
        times: The number of releases in a round.
        of: What is protected: a party or a sample.
        keep: Saves ``released`` where a resumed run finds it.

    Raises:
        ConfigError: If a single round exceeds the budget.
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
        """Count a round before it begins, because an interrupted round may have released its result."""
        self.released += 1
        self.keep(self.released)

    @property
    def spent(self) -> str | None:
        """The reason why the budget allows no further round, or None if it allows one."""
        if self.epsilon is None or self._after(self.released + 1) <= self.epsilon:
            return None
        return f"privacy budget spent: epsilon {self._told(self.outside):.3g} of {self.epsilon:g}"

    def _told(self, release: Release) -> float:
        """Return the epsilon of the rounds so far, for the observer that ``release`` describes."""
        return release.epsilon(self.released * self.times, self.delta)

    def _after(self, rounds: int) -> float:
        """Return the epsilon against those who get the model, after ``rounds`` rounds."""
        return self.outside.epsilon(rounds * self.times, self.delta)

    def __str__(self) -> str:
        """Describe the privacy loss so far."""
        inside = "no epsilon" if self.inside is None else f"{self._told(self.inside):.3g}"
        return (
            f"epsilon {self._told(self.outside):.3g} of a {self.of} at delta {self.delta:g}; against "
            f"participants {inside}"
        )

    def record(self) -> dict[str, Any]:
        """Return a round's privacy keys. ``epsilon_participants`` is None if parties see the updates."""
        inside = None if self.inside is None else self._told(self.inside)
        return {
            "epsilon": self._told(self.outside),
            "epsilon_participants": inside,
            "epsilon_of": self.of,
            "delta": self.delta,
            "releases": self.released,
        }
