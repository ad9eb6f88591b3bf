"""The limits on the scores of a run whose sites hide their data from each other."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpc_fl.sites.scores.coarse_scores import coarse_scores
from hpc_fl.training.evaluation.auroc_interval import Census
from hpc_fl.training.evaluation.binary_metrics import BinaryRows, Integers
from hpc_fl.training.evaluation.measure import Sum
from hpc_fl.training.evaluation.targets import Target, TargetRows, exact_scores


@dataclass(frozen=True)
class Masking:
    """Sums scores under masks, and decides which totals may be formed at all.

    Attributes:
        add: Sums over the ranks under masks.
        least: The minimum count of people behind a total, equal on all ranks. It is 0 for a shared test
            set, whose rows every site has anyway.
    """

    add: Sum
    least: int

    def hides_all(self, census: Census) -> bool:
        """Return whether the test samples belong to too few people for any score."""
        return census.people < self.least

    def hides(self, target: Target, census: Census) -> bool:
        """Return whether a class of a binary target has too few people for the scores that depend on it."""
        return bool(target.positive) and census.rarer_class < self.least

    def withheld(self, census: Census, targets: Sequence[Target], censuses: Sequence[Census]) -> str | None:
        """Return which scores of all sites together are withheld and why, or None."""
        too_few = f"all sites together hold out fewer than {self.least} people"
        if self.hides_all(census):
            return f"all scores: {too_few} (data.least)"
        names = [
            target.name
            for target, target_census in zip(targets, censuses, strict=True)
            if self.hides(target, target_census)
        ]
        if not names:
            return None
        return (
            f"the AUROC, the scores by class and the metrics of evaluate.metrics: {too_few} in one class of "
            f"{', '.join(names)} (data.least)"
        )

    def scores(
        self, target: Target, rows: TargetRows, census: Census, histogram: Integers | None = None
    ) -> dict[str, Any]:
        """Return a target's scores over all ranks' rows (collective). See :func:`coarse_scores`."""
        if not isinstance(rows, BinaryRows) or not self.least:
            return exact_scores(target, rows, census, self.add)
        scores: dict[str, Any] = {}
        if not self.hides(target, census):
            scores = coarse_scores(rows, census, self.add, self.least, histogram)
        return scores | {"positive": target.positive}
