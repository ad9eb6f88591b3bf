"""Divides a robust aggregate among the parties, for strategies whose parties track what the server applied.

SCAFFOLD's server variate must remain the weighted mean of the parties' variates, and FedDyn, ADMM and EASGD
have similar invariants. A robust rule does not return the weighted mean of the updates, so each party is
credited with a row a_i such that the weighted mean of the a_i is the rule's result M::

    a_i = M + e_i - (weighted mean of the e_j)

e_i is the update after the rule has bounded it. A discarded update is replaced by the mean of the others, so
its party is credited with M and has no influence on any other party's state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

import torch
from torch import Tensor

from hpc_fl.exchange.robust.aggregator import Aggregator
from hpc_fl.exchange.robust.norms import distance

_OUTLIER_FACTOR: Final = 3.0
_SPREAD_DECAY: Final = 0.95


@dataclass
class OutlierScale:
    """The typical distance of an update from a robust centre, which tells outliers apart.

    It is the median distance, but falls by at most 5% a round. Otherwise an honest party that converges later
    than the majority would become an outlier, and its state would stop short of the optimum.
    """

    value: float = 0.0

    def inliers(self, distances: Sequence[float]) -> list[bool]:
        """Take in a round's distances, and return which of them are at most three times the spread."""
        self.value = max(median(distances), _SPREAD_DECAY * self.value)
        return [length <= _OUTLIER_FACTOR * self.value for length in distances]


def contributions(
    aggregator: Aggregator, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale
) -> Tensor:
    """Return the updates as far as a rule has admitted them: e_i in the module's docstring.

    A rule may answer through a ``contributions`` method. Any other rule is taken to have discarded the
    outliers around its result, unless the result is closer to the mean with them than without them.

    Args:
        aggregator: The rule.
        rows: The updates (B, n) that the rule was given. They may be overwritten.
        weights: The parties' weights (B,).
        result: The rule's result (n,).
        spread: The spread of this buffer's earlier updates, which is updated.

    Returns:
        One row for each party, up to a common offset.
    """
    if (method := getattr(aggregator, "contributions", None)) is not None:
        admitted: Tensor = method(rows, weights, result, spread)
        return admitted

    kept = torch.tensor(spread.inliers([distance(row, result) for row in rows]), device=weights.device)
    if kept.all():
        return rows

    # The rule has discarded the outliers if its result is nearer to the mean without them than to the mean
    # of all updates, weighted or not.
    mean_of_kept = _mean(rows, weights * kept)
    means_of_all = _mean(rows, weights), _mean(rows, torch.ones_like(weights))
    if min(distance(mean, result) for mean in means_of_all) > distance(mean_of_kept, result):
        for row, keep in zip(rows, kept.tolist(), strict=True):
            if not keep:
                row.copy_(mean_of_kept)
    return rows


def attribute(
    aggregator: Aggregator, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale
) -> Tensor:
    """Return one row for each party such that their weighted mean is ``result``.

    The arguments are those of :func:`contributions`.
    """
    admitted = contributions(aggregator, rows, weights, result, spread)
    offset = result - _mean(admitted, weights)
    for row in admitted:
        row.add_(offset)
    return admitted


def _mean(rows: Tensor, weights: Tensor) -> Tensor:
    mean = torch.zeros_like(rows[0])
    for row, share in zip(rows, (weights / weights.sum()).tolist(), strict=True):
        mean.add_(row, alpha=share)
    return mean
