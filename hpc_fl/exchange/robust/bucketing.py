"""Bucketing: a robust rule is applied to the means of small random groups of updates.

Karimireddy, He, Jaggi: Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing, ICLR 2022. On
non-IID data, a rule can mistake an honest party for an outlier. The means of buckets differ less.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.rng import key
from hpc_fl.exchange.robust.aggregator import Aggregator
from hpc_fl.exchange.robust.attribution import OutlierScale, contributions
from hpc_fl.training.context import Round
from hpc_fl.training.seeding import Stream, permutations


@dataclass(frozen=True)
class Bucketing:
    """Applies a rule to the means of random buckets, which are drawn again in every round.

    Attributes:
        aggregator: The rule. It must tolerate one corrupted bucket for each Byzantine party.
        size: The number of updates per bucket.
    """

    aggregator: Aggregator
    size: int
    round: ClassVar[Round] = Round()

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        stream = np.array([key(self.round.seed, Stream.BUCKETS, self.round.number)], np.uint64)
        order = torch.from_numpy(permutations(stream, np.array([len(rows)]))[0]).to(rows.device)
        means = torch.stack(
            [rows[bucket].div_(len(bucket)).sum(0) for bucket in torch.split(order, self.size)]
        )
        return self.aggregator(means, torch.ones(len(means), dtype=torch.float32, device=rows.device))

    def contributions(self, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale) -> Tensor:
        """Return the updates as far as the rule would admit each of them by itself."""
        return contributions(self.aggregator, rows, weights, result, spread)
