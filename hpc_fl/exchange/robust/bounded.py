"""Means of clipped updates, which bound the influence of every party.

Sun, Kairouz, Suresh, McMahan: Can You Really Backdoor Federated Learning? 2019 (norm bounding). Karimireddy,
He, Jaggi: Learning from History for Byzantine Robust Optimization, ICML 2021 (centred clipping):
v <- v + the mean of the clipped x_i - v.

Asynchronous strategies scale an update by a staleness discount before it is sent. A Byzantine party need not
do so, and therefore its bound is scaled by the same discount.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import ClassVar

import torch
from torch import Tensor

from hpc_fl.exchange.robust.attribution import OutlierScale
from hpc_fl.exchange.robust.norms import norm
from hpc_fl.training.context import Round


def _scale(row: Tensor, radius: float) -> float:
    """Return the factor, at most 1, that clips ``row`` to the L2 norm ``radius``."""
    length = norm(row)
    return min(1.0, radius / length if length else 1.0)


def _clipped_mean(rows: Tensor, centre: Tensor, radii: Sequence[float]) -> Tensor:
    """Return ``centre`` plus the mean of the clipped differences between ``rows`` and ``centre``."""
    mean = centre.clone()
    for row, radius in zip(rows, radii, strict=True):
        difference = row - centre
        mean.add_(difference, alpha=_scale(difference, radius) / len(rows))
    return mean


def _clip(rows: Tensor, radii: Sequence[float]) -> Tensor:
    for row, radius in zip(rows, radii, strict=True):
        row.mul_(_scale(row, radius))
    return rows


@dataclass(frozen=True)
class _Bounded:
    discount: Callable[[int], float] | None = field(default=None, kw_only=True)
    round: ClassVar[Round] = Round()

    def _discounts(self, rows: Tensor) -> list[float]:
        if self.discount is None or not self.round.ages:
            return [1.0] * len(rows)
        return [self.discount(self.round.ages[party]) for party in self.round.counted]


@dataclass(frozen=True)
class NormBound(_Bounded):
    """The unweighted mean of the updates, each clipped to an L2 norm.

    Args:
        norm: The bound. None means the median norm of the round's updates.
        discount: Maps an update's staleness to the factor by which the strategy scales it.
    """

    norm: float | None = None

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        return _clipped_mean(rows, torch.zeros_like(rows[0]), self._radii(rows))

    def contributions(self, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale) -> Tensor:
        """Clip the updates in place and return them."""
        return _clip(rows, self._radii(rows))

    def _radii(self, rows: Tensor) -> list[float]:
        discounts = self._discounts(rows)
        bound = self.norm
        if bound is None:
            bound = median(norm(row) / discount for row, discount in zip(rows, discounts, strict=True))
        return [bound * discount for discount in discounts]


@dataclass(frozen=True)
class CentredClipping(_Bounded):
    """Iterates from zero towards the unweighted mean, clipping each update's distance from the estimate.

    Args:
        radius: The largest distance that counts in one iteration.
        steps: The number of iterations. A single update gets one, since more would only multiply its bound.
        discount: Maps an update's staleness to the factor by which the strategy scales it.
    """

    radius: float = 1.0
    steps: int = 3

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        estimate = torch.zeros_like(rows[0])
        radii = self._radii(rows)
        for _ in range(self.steps if len(rows) > 1 else 1):
            estimate = _clipped_mean(rows, estimate, radii)
        return estimate

    def contributions(self, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale) -> Tensor:
        """Return the clipped differences between the updates and ``result``, in the memory of ``rows``."""
        for row in rows:
            row.sub_(result)
        return _clip(rows, self._radii(rows))

    def _radii(self, rows: Tensor) -> list[float]:
        return [self.radius * discount for discount in self._discounts(rows)]
