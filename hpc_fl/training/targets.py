"""Metrics for a table's target columns (AUROC, RMSE, R^2), computed from sums that ranks add up."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.training.binary_metrics import log_odds_histogram, scores

Sums = NDArray[np.float64]


@dataclass(frozen=True)
class Target:
    """A target column of a table.

    Attributes:
        name: The column's name.
        positive: The name of the positive class of a binary target, or "" for a numeric target.
        unit: The scale by which a numeric target was divided.
    """

    name: str
    positive: str = ""
    unit: float = 1.0


def target_statistics(targets: Sequence[Target], outputs: Tensor, y: Tensor) -> list[Sums]:
    """Return each target's sufficient statistics for :func:`target_metrics`, which can be summed over ranks.

    ``outputs`` has shape (n, 2) for a single binary target, and otherwise (n, targets).
    """
    if not targets:
        return []
    outputs, y = outputs.cpu(), y.cpu()
    if len(targets) == 1 and targets[0].positive:
        return [log_odds_histogram(outputs, y)]
    columns = zip(outputs.reshape(len(y), -1).double().T, y.reshape(len(y), -1).T, strict=True)
    return [
        log_odds_histogram(torch.stack([torch.zeros_like(found), found], 1), true)
        if target.positive
        else np.array([len(true), true.sum(), true.double().square().sum(), (found - true).square().sum()])
        for target, (found, true) in zip(targets, columns, strict=True)
    ]


def target_metrics(targets: Sequence[Target], sums: Sequence[Sums]) -> dict[str, Any]:
    """Return the metrics of :func:`target_statistics`, under ``by_target`` for several targets."""
    found = {target.name: _metrics(target, one) for target, one in zip(targets, sums, strict=True)}
    return {"by_target": found} if len(found) > 1 else next(iter(found.values()), {})


def _metrics(target: Target, sums: Sums) -> dict[str, Any]:
    if target.positive:
        return scores(sums) | {"positive": target.positive}
    count, total, squares, errors = sums.tolist()
    variance = squares / count - (total / count) ** 2
    explained = {"r2": 1 - errors / count / variance} if variance > 0 else {}
    return {"rmse": sqrt(errors / count) * target.unit, **explained}
