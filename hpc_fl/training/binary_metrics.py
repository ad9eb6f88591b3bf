"""How well the chances of two classes tell them apart, and whether they hold: from counts that ranks add up.

Each sample falls into one of 4,096 steps of its log-odds, so that no chance of a single one travels.
Intervals of 95%: Hanley, McNeil: The Meaning and Use of the Area under a Receiver Operating Characteristic
Curve, Radiology 1982.
"""

from __future__ import annotations

from math import sqrt
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

Counts = NDArray[np.float64]
_STEPS: Final = 4096
_WIDEST: Final = 16.0
"""Log-odds above which all chances count as the same."""
_GROUPS: Final = 10


def counts_of(outputs: Tensor, targets: Tensor) -> Counts:
    """By class and step, how many samples there are (2, 4096); outputs (n, 2), classes (n,)."""
    odds = (outputs[:, 1] - outputs[:, 0]).double().clamp(-_WIDEST, _WIDEST)
    steps = ((odds + _WIDEST) * ((_STEPS - 1) / (2 * _WIDEST))).round().long()
    places = (targets * _STEPS + steps).cpu().numpy()
    return np.bincount(places, minlength=2 * _STEPS).reshape(2, _STEPS).astype(np.float64)


def auroc(counts: Counts) -> float | None:
    """The area under the receiver operating characteristic (AUROC): the chance that of a sample of each class
    that of the second has the higher odds; None without samples of both.
    """
    negative, positive = counts
    pairs = float(negative.sum() * positive.sum())
    below = negative.cumsum() - negative / 2
    return float((positive * below).sum()) / pairs if pairs else None


def scores(counts: Counts) -> dict[str, Any]:
    """All of them, by the keys of a record; none without samples of both classes."""
    if (auc := auroc(counts)) is None:
        return {}
    negative, positive = counts
    n, p = float(negative.sum()), float(positive.sum())
    one, other = auc / (2 - auc), 2 * auc**2 / (1 + auc)
    spread = auc * (1 - auc) + (p - 1) * (one - auc**2) + (n - 1) * (other - auc**2)
    away = 1.96 * sqrt(max(0.0, spread) / (n * p))
    found = positive[::-1].cumsum()
    precision = found / np.maximum(found + negative[::-1].cumsum(), 1)
    half, chances = _STEPS // 2, torch.linspace(-_WIDEST, _WIDEST, _STEPS).double().sigmoid().numpy()
    return {
        "auroc": auc,
        "auroc_interval": [max(0.0, auc - away), min(1.0, auc + away)],
        "average_precision": float((precision * positive[::-1]).sum() / p),
        "calibration_error": _calibration_error(counts, chances),
        "confusion": {
            "true_positive": int(positive[half:].sum()), "false_positive": int(negative[half:].sum()),
            "false_negative": int(positive[:half].sum()), "true_negative": int(negative[:half].sum()),
        },
    }  # fmt: skip


def _calibration_error(counts: Counts, chances: Counts) -> float:
    """How far what was foretold is from what came, on average over ten groups of chances."""
    groups = np.minimum((chances * _GROUPS).astype(int), _GROUPS - 1)
    both = counts.sum(0)
    foretold = np.bincount(groups, both * chances, _GROUPS)
    came = np.bincount(groups, counts[1], _GROUPS)
    return float(np.abs(foretold - came).sum() / both.sum())
