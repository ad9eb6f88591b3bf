"""Clipping to a norm that tracks a quantile of the updates' norms.

Andrew, Thakkar, McMahan, Ramaswamy: Differentially Private Learning with Adaptive Clipping, NeurIPS 2021.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import exp, sqrt
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.clip import clip_rows
from hpc_fl.privacy.stateful import AdaptiveTransform

AddUp = Callable[[float, float], float]
"""Sums a number over the ranks and adds noise with the given standard deviation (collective)."""
_RATE: Final = 0.2
"""The learning rate of the norm's logarithm, as in the paper."""
_PARTIES_PER_STD: Final = 20
"""The paper's noise on the count has a standard deviation of the cohort's size divided by this."""


@dataclass(eq=False)
class AdaptiveClip(AdaptiveTransform):
    """Clips each party's update, and moves the norm until a share ``quantile`` of the updates is shorter.

    Each party votes +1/2 if its update was within the norm and -1/2 if it was clipped. A non-finite update
    has no vote.

    Args:
        norm: The initial norm.
        counts: Counts the updates that were scaled, as "clipped".
        add_up: Sums the votes over the ranks.
        expected: The expected number of parties in a round, by which noisy votes are divided.
        quantile: The share of updates that should stay unclipped.
        multiplier: The multiplier of the noise that follows, or 0 without noise. The votes then get noise,
            and the updates' noise grows by :attr:`noise_factor`, so that both cost what the multiplier does.

    Attributes:
        votes: The votes (B,) of the parties in the last call of :meth:`per_party`.
    """

    norm: float
    counts: Ledger
    add_up: AddUp
    expected: int
    quantile: float = 0.5
    multiplier: float = 0.0
    votes: Tensor = field(default_factory=lambda: torch.zeros(0, dtype=torch.float32), init=False)
    _sum: float = field(default=0.0, init=False)
    _voters: int = field(default=0, init=False)
    _noisy_sum: float | None = field(default=None, init=False)
    state_on_host: ClassVar[bool] = True

    @property
    def vote_std(self) -> float:
        """The standard deviation of the noise on the sum of the votes."""
        return max(self.expected / _PARTIES_PER_STD, self.multiplier) if self.multiplier else 0.0

    @property
    def noise_factor(self) -> float:
        """The factor on the noise of the updates that pays for the votes (theorem 1 of the paper)."""
        return 1 / sqrt(1 - (self.multiplier / (2 * self.vote_std)) ** 2) if self.multiplier else 1.0

    @property
    def more(self) -> float:
        """The older name of :attr:`noise_factor`, which is kept for compatibility."""
        return self.noise_factor

    @torch.no_grad()
    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Clip each party's rows in place and collect its vote."""
        norms = clip_rows(list(rows.values()), self.norm).cpu()
        finite = norms.isfinite()
        clipped = norms > self.norm
        self.votes = (0.5 - clipped.float()) * finite
        self.counts.add("clipped", int((clipped & finite).sum()))
        self._sum += self.votes.sum().item()
        self._voters += int(finite.sum())

    def receive(self, noisy_sum: float) -> None:
        """Store this round's noisy sum of votes from an exchange that has summed them with the updates."""
        self._noisy_sum = noisy_sum

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Move the norm, and leave the aggregate unchanged. Every rank must call this."""
        self.adapt()

    def adapt(self) -> None:
        """Move the norm by the votes since the last call. Every rank must call this."""
        # With noise, the actual number of voters must stay secret, so the expected number is the divisor.
        total = self.add_up(self._sum, self.vote_std) if self._noisy_sum is None else self._noisy_sum
        voters = self.expected if self.multiplier else round(self.add_up(self._voters, 0.0))
        self.discard()
        if voters:
            # Each vote is +1/2 or -1/2, so the mean vote is the unclipped share minus 1/2.
            unclipped_share = min(1.0, max(0.0, total / voters + 0.5))
            self.norm *= exp(-_RATE * (unclipped_share - self.quantile))

    def discard(self) -> None:
        """Forget the votes of a round that did not count."""
        self._sum = 0.0
        self._voters = 0
        self._noisy_sum = None

    def state(self) -> Tensor:
        """Return the current norm for a checkpoint, unrounded so that a resumed run is bitwise identical."""
        return torch.tensor([self.norm], dtype=torch.float64)

    def restore(self, state: Tensor) -> None:
        """Load the norm from :meth:`state`."""
        self.norm = state.item()
