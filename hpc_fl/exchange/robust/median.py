"""Coordinate-wise median.

Yin, Chen, Kannan, Bartlett: Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates, ICML
2018, algorithm 1, option I. Every element is the median of the parties' values for it; of an even number, the
mean of the two in the middle.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from torch import Tensor

FEWEST_FOR_MEDIAN: Final = 3
"""The fewest values whose median resists one outlier."""


@dataclass(frozen=True)
class Median:
    """The unweighted coordinate-wise median, which tolerates fewer than half Byzantine parties."""

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        ordered = rows.sort(0).values
        parties = len(rows)
        # Halve before adding, because the sum of two large values can overflow float32.
        return ordered[(parties - 1) // 2] / 2 + ordered[parties // 2] / 2
