"""Binary classification metrics (AUROC, average precision, calibration) from histograms of log-odds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.training.evaluation.auroc_interval import row_interval

Counts = NDArray[np.float64]
Integers = NDArray[np.int64]
BINS: Final = 4096
_MAX_LOG_ODDS: Final = 16.0
"""Log-odds are clamped to this magnitude."""
PROBABILITIES: Final = 1 / (1 + np.exp(-np.linspace(-_MAX_LOG_ODDS, _MAX_LOG_ODDS, BINS)))
"""The probability of the positive class at the centre of each bin."""
_CALIBRATION_BINS: Final = 10


@dataclass(frozen=True)
class BinaryRows:
    """The predictions for some rows with a binary outcome.

    Attributes:
        bins: Each row's bin of log-odds (n,).
        labels: Each row's outcome (n,), 0 or 1.
        people: Each row's person (n,).
    """

    bins: Integers
    labels: Integers
    people: Integers

    @classmethod
    def of(cls, log_odds: Tensor, labels: Tensor, people: Integers | None = None) -> BinaryRows:
        """Bin the log-odds (n,). Without ``people``, each row is a person."""
        odds = log_odds.double().nan_to_num(0.0).clamp(-_MAX_LOG_ODDS, _MAX_LOG_ODDS)
        bins = ((odds + _MAX_LOG_ODDS) * ((BINS - 1) / (2 * _MAX_LOG_ODDS))).round().long()
        people = np.arange(len(labels)) if people is None else people
        return cls(bins.cpu().numpy(), labels.long().cpu().numpy(), people)

    def histogram(self) -> Integers:
        """Return the rows (2, BINS) in each bin, for each outcome."""
        return np.bincount(self.labels * BINS + self.bins, minlength=2 * BINS).reshape(2, BINS)

    def cluster_sums(self, counts: Counts, area: float) -> Counts:
        """Return these people's terms (3,) of :func:`~.auroc_interval.person_interval`.

        A row's placement value is the share of the other class that it is ranked correctly against.

        Args:
            counts: The histogram (2, BINS) of all rows, of which these may be a part.
            area: The AUROC of all rows.
        """
        # For each bin, the share of each class's rows that score lower. Ties count half.
        negative, positive = (mid_ranks(histogram) / histogram.sum() for histogram in counts)
        placements = np.where(self.labels == 1, negative[self.bins], 1 - positive[self.bins])
        distinct, person = np.unique(self.people, return_inverse=True)
        # (people, 2): each person's sums over their negative and their positive rows.
        sums = np.bincount(2 * person + self.labels, placements - area, 2 * len(distinct)).reshape(-1, 2)
        return np.array([*np.square(sums).sum(0), sums.prod(1).sum()], np.float64)


def mid_ranks(counts: Counts) -> Counts:
    """Return, for each bin of a histogram, the rows below it plus half of its own."""
    return counts.cumsum() - counts / 2


def auroc(counts: Counts) -> float | None:
    """Return the area under the ROC curve of a :meth:`BinaryRows.histogram`, or None if a class is absent."""
    negative, positive = counts
    pairs = float(negative.sum() * positive.sum())
    return float((positive * mid_ranks(negative)).sum()) / pairs if pairs else None


def scores(counts: Counts) -> dict[str, Any]:
    """Return AUROC, average precision, calibration error and confusion counts, or {} if a class is absent.

    The AUROC's interval takes the rows to be independent.
    """
    if (area := auroc(counts)) is None:
        return {}
    negatives, positives = counts.sum(1).tolist()
    rows = counts.sum(0)
    return {
        "auroc": area,
        "auroc_interval": row_interval(area, negatives, positives),
        "average_precision": average_precision(counts),
        "calibration_error": calibration_error(PROBABILITIES, rows, counts[1]),
        # The lower half of the bins has negative log-odds, and so predicts class 0.
        "confusion": confusion(counts.reshape(2, 2, -1).sum(2)),
    }


def average_precision(counts: Counts) -> float:
    """Return the mean precision at the positive rows of a histogram (2, bins)."""
    # From the highest score down, so that the cumulative sums count the rows at or above each threshold.
    negative, positive = counts[:, ::-1]
    flagged = (negative + positive).cumsum()
    precision = positive.cumsum() / np.where(flagged > 0, flagged, 1)
    return float((precision * positive).sum() / positive.sum())


def calibration_error(probabilities: Counts, rows: Counts, positives: Counts) -> float:
    """Return the expected calibration error over ten probability bins, from groups of rows.

    Args:
        probabilities: Each group's mean predicted probability.
        rows: Each group's number of rows.
        positives: Each group's number of positive rows.
    """
    bins = np.minimum((probabilities * _CALIBRATION_BINS).astype(int), _CALIBRATION_BINS - 1)
    return float(np.abs(np.bincount(bins, rows * probabilities - positives)).sum() / rows.sum())


def confusion(matrix: NDArray[Any]) -> dict[str, int]:
    """Name the entries of a confusion matrix (true class, predicted class)."""
    return {
        "true_positive": int(matrix[1, 1]), "false_positive": int(matrix[0, 1]),
        "false_negative": int(matrix[1, 0]), "true_negative": int(matrix[0, 0]),
    }  # fmt: skip
