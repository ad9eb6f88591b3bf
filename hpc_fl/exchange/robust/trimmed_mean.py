"""Coordinate-wise trimmed mean.

Yin, Chen, Kannan, Bartlett: Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates, ICML
2018, algorithm 1, option II. For every element the largest and the smallest values are left out, a share
``trim`` of the parties at either end, and the mean taken of the rest.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor


@dataclass(frozen=True)
class TrimmedMean:
    """The unweighted coordinate-wise mean without the largest and the smallest values.

    Attributes:
        trim: The fraction, below 1/2, that is dropped at each end. As many parties may be Byzantine.
    """

    trim: float = 0.1

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        cut = int(self.trim * len(rows))
        kept = rows.sort(0).values[cut : len(rows) - cut]
        return kept.div_(len(kept)).sum(0)
