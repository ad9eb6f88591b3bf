"""Clipping to a norm that follows the updates, of which only a noisy count is told.

Andrew, Thakkar, McMahan, Ramaswamy: Differentially Private Learning with Adaptive Clipping, NeurIPS 2021.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import exp, sqrt
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.privacy.clip import Clip
from hpc_fl.telemetry.ledger import Ledger

AddUp = Callable[[float, float], float]
"""The sum of a number over the ranks, with noise of so large a deviation in all (collective)."""
_RATE: Final = 0.2
"""How far the norm goes in a round, as the authors have it."""
_OF_COUNT: Final = 20
"""Their noise in the count: the number of parties by this."""


@dataclass(eq=False)
class AdaptiveClip:
    """Scales a party's update to the present norm, which begins at ``norm`` and moves until a share
    ``quantile`` of the updates is shorter.

    ``add_up``: what sums their number over the ranks. ``expected``: how many parties a round has.
    ``multiplier``: that of the noise that follows, 0 without. The number is told with noise as well, and the
    updates get so much :attr:`more` that both together say what the multiplier allows.
    """

    norm: float
    counts: Ledger
    add_up: AddUp
    expected: int
    quantile: float = 0.5
    multiplier: float = 0.0
    _shorter: float = field(default=0.0, init=False)
    state_on_host: ClassVar[bool] = True

    @property
    def _deviation(self) -> float:
        return max(self.expected / _OF_COUNT, self.multiplier) if self.multiplier else 0.0

    @property
    def more(self) -> float:
        """What the noise of the updates is multiplied by (theorem 1 there)."""
        return 1 / sqrt(1 - (self.multiplier / (2 * self._deviation)) ** 2) if self.multiplier else 1.0

    @torch.no_grad()
    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        clipped = Ledger()
        Clip(self.norm, clipped).per_party(rows, ids, round_)
        self.counts.add("clipped", clipped.total)
        # Counted from the middle, a party moves the number by a half.
        self._shorter += len(ids) / 2 - clipped.total

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Moves the norm; the aggregate stays as it is."""
        shorter = self.add_up(self._shorter, self._deviation) / self.expected + 0.5
        self._shorter = 0.0
        self.norm *= exp(-_RATE * (min(1.0, max(0.0, shorter)) - self.quantile))

    def state(self) -> Tensor:
        """Return the current norm for a checkpoint, unrounded so that a resumed run is bitwise identical."""
        return torch.tensor([self.norm], dtype=torch.float64)

    def restore(self, state: Tensor) -> None:
        """The inverse of :meth:`state`."""
        self.norm = state.item()
