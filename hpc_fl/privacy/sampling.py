"""Cohorts that nobody outside the run can predict, as privacy amplification by sampling requires."""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field

import numpy as np

from hpc_fl.training.cohort import Cohort


@dataclass(frozen=True)
class SecretCohort(Cohort):
    """Draws each round's parties from a cryptographic stream. All ranks that share the key draw alike.

    Args:
        key: A secret that is drawn for each session and never stored.
        parties: The number of parties.
        rate: The probability with which each party takes part, independently (Poisson sampling).
        size: If ``rate`` is None, the number of parties that are drawn without replacement.
    """

    key: bytes = field(repr=False)
    parties: int
    rate: float | None = None
    size: int = 0

    def __call__(self, round_: int) -> tuple[int, ...]:
        from hpc_fl.privacy.gaussian import Uniform  # needs the privacy extra

        draws = Uniform(hmac.digest(self.key, str(round_).encode(), "sha256"))(self.parties)
        if self.rate is not None:
            return tuple(np.flatnonzero(draws <= self.rate).tolist())
        # The parties with the `size` smallest draws are a uniform sample without replacement.
        return tuple(np.sort(draws.argpartition(self.size - 1)[: self.size]).tolist())

    def expected(self) -> int:
        return self.size if self.rate is None else max(1, round(self.rate * self.parties))
