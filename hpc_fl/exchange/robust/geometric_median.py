"""Geometric median: the point whose distances to all updates have the least sum.

Pillutla, Kakade, Harchaoui: Robust Aggregation for Federated Learning, IEEE TSP 2022, by the algorithm of
Weiszfeld: z <- sum x_i / |x_i - z| / sum 1 / |x_i - z|.

If a share a < 1/2 of the parties attacks, the result is off by at most 2 (1 - a) / (1 - 2a) times the honest
updates' distance from their mean.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import Final

import torch
from torch import Tensor

from hpc_fl.exchange.robust.norms import distance

_MAX_ITERATIONS: Final = 100
_TOLERANCE: Final = 1e-5
"""Relative to the median distance: the step size at which to stop, and the lower bound on distances."""


@dataclass(frozen=True)
class GeometricMedian:
    """The unweighted geometric median, which tolerates fewer than half Byzantine parties."""

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        # Start from the coordinate-wise median, because a distant start would need many iterations.
        # On a GPU, torch.use_deterministic_algorithms(True) rejects Tensor.median along a dimension.
        estimate = rows.kthvalue((len(rows) + 1) // 2, 0).values
        for _ in range(_MAX_ITERATIONS):
            distances = [distance(row, estimate) for row in rows]
            tolerance = _TOLERANCE * median(distances)
            if not tolerance:
                break
            pulls = [1 / max(length, tolerance) for length in distances]
            next_estimate = torch.zeros_like(estimate)
            for row, pull in zip(rows, pulls, strict=True):
                next_estimate.add_(row, alpha=pull / sum(pulls))
            step = distance(next_estimate, estimate)
            estimate = next_estimate
            if step < tolerance:
                break
        return estimate
