"""Protects a comparing rule in rounds that have too few updates to compare."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from hpc_fl.exchange.robust.aggregator import Aggregator
from hpc_fl.exchange.robust.attribution import OutlierScale, contributions
from hpc_fl.exchange.robust.median import FEWEST_FOR_MEDIAN, Median
from hpc_fl.training.context import Round, with_round


@dataclass(frozen=True)
class Quorum:
    """Applies a rule if the round has enough updates, and otherwise the median, padded with zero updates.

    Poisson sampling, deadlines and excluded parties can leave so few updates that a rule degenerates to their
    mean. With the padding, a single update changes nothing, and two move the model only as far as they agree.

    Args:
        aggregator: The rule.
        fewest: The smallest number of updates among which the rule resists a Byzantine party.
    """

    aggregator: Aggregator
    fewest: int
    round: ClassVar[Round] = Round()

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        if len(rows) >= self.fewest:
            return with_round(self.aggregator, self.round)(rows, weights)
        padding = [torch.zeros_like(rows[0])] * (FEWEST_FOR_MEDIAN - len(rows))
        return Median()(torch.stack([*rows, *padding]), weights)

    def contributions(self, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale) -> Tensor:
        """Return the updates as far as they were admitted. Fewer than three all count as ``result``."""
        if len(rows) < FEWEST_FOR_MEDIAN:
            return rows.zero_()
        rule = with_round(self.aggregator, self.round) if len(rows) >= self.fewest else Median()
        return contributions(rule, rows, weights, result, spread)
