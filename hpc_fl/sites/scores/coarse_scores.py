"""Binary classification metrics from totals that are too coarse to show a single row.

Masks hide which site a total came from, but not the total. In a histogram of 4,096 bins most rows are alone
in their bin, and a row's scores under many models give its features. Two rules limit what is summed:

1. A range of scores is divided only if it holds at least ``least`` people for each part, and the parts are
   counted without their outcomes.
2. Outcomes are counted only in ranges that hold at least ``least`` people, and on either side of the
   probability 0.5, as the accuracy does.

Each site then ranks its own rows within the coarse distribution, and the sums of these ranks give the AUROC
as in the Mann-Whitney test.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from hpc_fl.training.evaluation.auroc_interval import Census, person_interval, row_interval
from hpc_fl.training.evaluation.binary_metrics import (
    BINS,
    PROBABILITIES,
    BinaryRows,
    Counts,
    Integers,
    average_precision,
    calibration_error,
    confusion,
    mid_ranks,
)
from hpc_fl.training.evaluation.measure import Sum

_MOST_PARTS: Final = 4
"""The most parts into which a range is divided at once. Fewer would take more round trips."""
_FINEST_SHARE: Final = 128
"""A part is meant to hold at least one in this many people, because finer ones hardly improve the scores."""
_PROBABILITY_STEPS: Final = 1000


class _Range(NamedTuple):
    """The bins from ``start`` to ``stop`` - 1, with their people and rows at all sites."""

    start: int
    stop: int
    people: int
    rows: int


def coarse_scores(
    rows: BinaryRows, census: Census, add: Sum, least: int, histogram: Integers | None = None
) -> dict[str, Any]:
    """Return the scores of ``binary_metrics.scores`` over all ranks' rows (collective).

    Args:
        rows: This rank's rows.
        census: The rows and people of all ranks. Both classes must occur.
        add: Sums over the ranks.
        least: The minimum count of people.
        histogram: The rows (BINS,) of all ranks in each bin, without outcomes. It makes the AUROC exact.

    Returns:
        The scores. ``estimated`` lists those that are not exact.
    """
    # The density (BINS,) is the number of all ranks' rows in each bin. Without a histogram, the rows of a
    # range are spread evenly over its bins.
    ranges = _divide(rows, census, add, max(least, census.people // _FINEST_SHARE))
    widths = [range_.stop - range_.start for range_ in ranges]
    uniform_density = np.repeat(
        [range_.rows / width for range_, width in zip(ranges, widths, strict=True)], widths
    )
    density = uniform_density if histogram is None else histogram.astype(np.float64)
    group_of_bin = np.repeat(_merge(ranges, least), widths)
    group_sizes = np.bincount(group_of_bin, density).round().astype(np.float64)

    positives, probabilities, matrix, rank_sums = _outcome_sums(rows, group_of_bin, density, add)
    # Mann-Whitney: AUROC = 1/2 + (mean rank of the positive rows - that of the negative rows) / rows.
    class_sizes = matrix.sum(1)
    mean_ranks = rank_sums / class_sizes
    auroc = float(np.clip(0.5 + (mean_ranks[1] - mean_ranks[0]) / census.rows, 0, 1).round(12))

    # (2, BINS): the estimated negative and positive rows, if each bin has the share of its group.
    positive_share = (positives / group_sizes)[group_of_bin]
    counts = density * np.stack([1 - positive_share, positive_share])
    if census.clustered:
        sums = add(rows.cluster_sums(counts, auroc))
        interval = person_interval(auroc, sums.tolist(), class_sizes.tolist(), census)
    else:
        interval = row_interval(auroc, *class_sizes.tolist())
    return {
        "auroc": auroc,
        "auroc_interval": interval,
        "average_precision": average_precision(counts),
        "calibration_error": calibration_error(probabilities / group_sizes, group_sizes, positives),
        "confusion": confusion(matrix),
        "estimated": [*(["auroc"] if histogram is None else []), "average_precision", "calibration_error"],
    }


def _divide(rows: BinaryRows, census: Census, add: Sum, quota: int) -> list[_Range]:
    """Divide the scores into ranges, level by level, while a range has ``quota`` people for each part.

    A person is counted at their first row only, so that a range has at least as many people as it counts.
    """
    first_rows = np.unique(rows.people, return_index=True)[1]
    counts = np.stack([np.bincount(bins, minlength=BINS) for bins in (rows.bins[first_rows], rows.bins)], 1)
    # (BINS + 1, 2): this rank's people and rows below each bin.
    below = np.concatenate([np.zeros((1, 2), np.int64), counts.cumsum(0)])

    pending = [_Range(0, BINS, census.people, census.rows)]
    done = []
    while pending:
        parts: list[tuple[int, int]] = []
        for range_ in pending:
            most_parts = min(_MOST_PARTS, range_.stop - range_.start, range_.people // quota)
            if most_parts < 2:
                done.append(range_)
                continue
            # The number of parts is rounded down to a power of two.
            width = (range_.stop - range_.start) >> (most_parts.bit_length() - 1)
            parts += [(start, start + width) for start in range(range_.start, range_.stop, width)]
        totals = (
            add(np.array([below[stop] - below[start] for start, stop in parts])).tolist() if parts else []
        )
        pending = [_Range(*part, *total) for part, total in zip(parts, totals, strict=True)]
    return sorted(done)


def _merge(ranges: list[_Range], least: int) -> Integers:
    """Join neighbouring ranges into groups of at least ``least`` people, and return each range's group."""
    groups = []
    group = 0
    people = 0
    for range_ in ranges:
        groups.append(group)
        people += range_.people
        if people >= least:
            group = group + 1
            people = 0
    return np.minimum(groups, max(0, group - 1))  # What remains at the top joins the last complete group.


def _outcome_sums(
    rows: BinaryRows, group_of_bin: Integers, density: Counts, add: Sum
) -> tuple[Counts, Counts, Counts, Counts]:
    """Sum all that depends on the outcomes in one message of integers (collective).

    Returns:
        Each group's positive rows and sum of probabilities, the confusion matrix (2, 2), and each class's sum
        of ranks.
    """
    group = group_of_bin[rows.bins]
    groups = int(group_of_bin[-1]) + 1
    # Probabilities are counted in thousandths, and ranks in halves, so that both are integers. The cell of
    # the confusion matrix is 2 * label + prediction.
    parts = [
        np.bincount(group, rows.labels, groups),
        np.bincount(group, _PROBABILITY_STEPS * PROBABILITIES[rows.bins], groups),
        np.bincount(2 * rows.labels + (rows.bins >= BINS // 2), minlength=4),
        np.bincount(rows.labels, (2 * mid_ranks(density)[rows.bins]).round(), 2),
    ]
    total = add(np.concatenate(parts).round().astype(np.int64)).astype(np.float64)
    positives, probabilities, matrix, ranks = np.split(total, [groups, 2 * groups, 2 * groups + 4])
    return positives, probabilities / _PROBABILITY_STEPS, matrix.reshape(2, 2), ranks / 2
