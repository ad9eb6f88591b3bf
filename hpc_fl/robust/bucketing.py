"""Means of a few parties each, drawn anew in every round, in place of the parties' own updates.

Karimireddy, He, Jaggi: Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing, ICLR 2022. Where
parties' data differ, rules that look for the odd one out leave out who is merely different; means are alike.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from hpc_fl.rng import key
from hpc_fl.robust.aggregator import Aggregator
from hpc_fl.robust.attribution import Spread, contributions
from hpc_fl.training.context import Round
from hpc_fl.training.seeding import Stream, permutations


@dataclass(frozen=True)
class Bucketing:
    """``aggregator`` over the means of ``size`` parties each. A bucket with a wrong party in it is wrong."""

    aggregator: Aggregator
    size: int
    round: ClassVar[Round] = Round()

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        stream = np.array([key(self.round.seed, Stream.BUCKETS, self.round.number)], np.uint64)
        order = torch.from_numpy(permutations(stream, np.array([len(rows)]))[0]).to(rows.device)
        means = torch.stack([rows[some].div_(len(some)).sum(0) for some in torch.split(order, self.size)])
        return self.aggregator(means, torch.ones(len(means), device=rows.device))

    def contributions(self, rows: Tensor, weights: Tensor, result: Tensor, spread: Spread) -> Tensor:
        """Return the updates as far as the rule would admit each of them by itself."""
        return contributions(self.aggregator, rows, weights, result, spread)
