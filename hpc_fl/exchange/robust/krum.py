"""Krum and Multi-Krum, which select the updates that are closest to their nearest neighbours.

Blanchard, El Mhamdi, Guerraoui, Stainer: Machine Learning with Adversaries: Byzantine Tolerant Gradient
Descent, NeurIPS 2017. With B parties of which f are Byzantine, an update's score is the sum of its squared
distances to the B - f - 2 nearest other updates.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from hpc_fl.exchange.robust.norms import distance


def ranking(rows: Tensor, attackers: int) -> list[int]:
    """Return the indices of ``rows`` (B, n) by ascending Krum score, with ties in index order."""
    count = len(rows)
    squared = [[0.0] * count for _ in rows]
    for i in range(count):
        for j in range(i):
            squared[i][j] = squared[j][i] = distance(rows[i], rows[j]) ** 2

    nearest = max(1, count - attackers - 2)
    # Skip each row's distance of 0 to itself.
    scores = [sum(sorted(distances)[1 : nearest + 1]) for distances in squared]
    return sorted(range(count), key=scores.__getitem__)


@dataclass(frozen=True)
class Krum:
    """Selects the single update with the lowest Krum score.

    Attributes:
        attackers: The number f of Byzantine parties to tolerate. The rule needs at least 2f + 3 updates.
    """

    attackers: int = 1

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        return rows[ranking(rows, self.attackers)[0]]


@dataclass(frozen=True)
class MultiKrum:
    """Averages the updates with the lowest Krum scores, which has less variance than :class:`Krum`.

    Attributes:
        attackers: The number of Byzantine parties to tolerate, and of updates to discard.
    """

    attackers: int = 1

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        best = ranking(rows, self.attackers)[: max(1, len(rows) - self.attackers)]
        kept = rows[sorted(best)]
        return kept.div_(len(kept)).sum(0)
