"""Binary classification metrics (AUROC, average precision, calibration) from histograms that ranks sum.

Each sample falls into one of 4,096 log-odds bins, so no individual prediction is sent. The 95% interval
follows Hanley, McNeil: The Meaning and Use of the Area under a Receiver Operating Characteristic Curve,
Radiology 1982.
"""

from __future__ import annotations

from math import sqrt
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

Counts = NDArray[np.float64]
_BINS: Final = 4096
_MAX_LOG_ODDS: Final = 16.0
"""Log-odds are clamped to this magnitude."""
_CALIBRATION_BINS: Final = 10


def log_odds_histogram(outputs: Tensor, targets: Tensor) -> Counts:
    """Return the histogram (2, 4096) of log-odds for each true class, from logits (n, 2) and labels (n,)."""
    odds = (outputs[:, 1] - outputs[:, 0]).double().clamp(-_MAX_LOG_ODDS, _MAX_LOG_ODDS)
    bins = ((odds + _MAX_LOG_ODDS) * ((_BINS - 1) / (2 * _MAX_LOG_ODDS))).round().long()
    places = (targets * _BINS + bins).cpu().numpy()
    return np.bincount(places, minlength=2 * _BINS).reshape(2, _BINS).astype(np.float64)


def auroc(counts: Counts) -> float | None:
    """Return the area under the ROC curve of a :func:`log_odds_histogram`, or None if a class is absent."""
    negative, positive = counts
    pairs = float(negative.sum() * positive.sum())
    below = negative.cumsum() - negative / 2
    return float((positive * below).sum()) / pairs if pairs else None


def scores(counts: Counts) -> dict[str, Any]:
    """Return AUROC, average precision, calibration error and confusion counts, or {} if a class is absent."""
    if (auc := auroc(counts)) is None:
        return {}
    negative, positive = counts
    n, p = float(negative.sum()), float(positive.sum())
    one, other = auc / (2 - auc), 2 * auc**2 / (1 + auc)
    variance = auc * (1 - auc) + (p - 1) * (one - auc**2) + (n - 1) * (other - auc**2)
    margin = 1.96 * sqrt(max(0.0, variance) / (n * p))
    true_positives = positive[::-1].cumsum()
    precision = true_positives / np.maximum(true_positives + negative[::-1].cumsum(), 1)
    half, probabilities = (
        _BINS // 2,
        torch.linspace(-_MAX_LOG_ODDS, _MAX_LOG_ODDS, _BINS).double().sigmoid().numpy(),
    )
    return {
        "auroc": auc,
        "auroc_interval": [max(0.0, auc - margin), min(1.0, auc + margin)],
        "average_precision": float((precision * positive[::-1]).sum() / p),
        "calibration_error": _calibration_error(counts, probabilities),
        "confusion": {
            "true_positive": int(positive[half:].sum()), "false_positive": int(negative[half:].sum()),
            "false_negative": int(positive[:half].sum()), "true_negative": int(negative[:half].sum()),
        },
    }  # fmt: skip


def _calibration_error(counts: Counts, probabilities: Counts) -> float:
    """Return the expected calibration error over ten probability bins."""
    groups = np.minimum((probabilities * _CALIBRATION_BINS).astype(int), _CALIBRATION_BINS - 1)
    both = counts.sum(0)
    predicted = np.bincount(groups, both * probabilities, _CALIBRATION_BINS)
    observed = np.bincount(groups, counts[1], _CALIBRATION_BINS)
    return float(np.abs(predicted - observed).sum() / both.sum())
