"""Geometric median: the point whose distances to all updates have the least sum.

Pillutla, Kakade, Harchaoui: Robust Aggregation for Federated Learning, IEEE TSP 2022, by the algorithm of
Weiszfeld: z <- sum x_i / |x_i - z| / sum 1 / |x_i - z|.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import Final

import torch
from torch import Tensor

from hpc_fl.robust.norms import distance

_MOST: Final = 100
_CLOSE: Final = 1e-5
"""Of the median distance: steps below it end the search, and distances count as at least so much."""


@dataclass(frozen=True)
class GeometricMedian:
    """Right while fewer than half of the parties are wrong. Parties count alike, whatever their weights."""

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        # From the median of each element on: a far point would need many steps back.
        # On a GPU, torch.use_deterministic_algorithms(True) rejects Tensor.median along a dimension.
        found = rows.kthvalue((len(rows) + 1) // 2, 0).values
        for _ in range(_MOST):
            distances = [distance(row, found) for row in rows]
            least = _CLOSE * median(distances)
            if not least:
                break
            pulls = [1 / max(distance, least) for distance in distances]
            following = torch.zeros_like(found)
            for row, pull in zip(rows, pulls, strict=True):
                following.add_(row, alpha=pull / sum(pulls))
            step, found = distance(following, found), following
            if step < least:
                break
        return found
