"""Metrics for a table's target columns (AUROC, RMSE, R^2), computed from sums that ranks add up."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.training.evaluation.auroc_interval import Census, person_interval
from hpc_fl.training.evaluation.binary_metrics import BinaryRows, Integers, scores
from hpc_fl.training.evaluation.measure import Sum

Sums = NDArray[np.float64]
TargetRows: TypeAlias = BinaryRows | Sums
"""The predictions for a binary target, or a numeric target's count, sum, sum of squares and squared error."""
PartyAreas: TypeAlias = Sequence[Sequence[float] | None]
"""For each target, a party's AUROC and the ends of its interval, or None."""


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


def target_rows(
    targets: Sequence[Target], outputs: Tensor, y: Tensor, people: Integers | None = None
) -> list[TargetRows]:
    """Return each target's predictions, given the person of each row if rows can share one.

    ``outputs`` has shape (n, 2) for a single binary target, and otherwise (n, targets).
    """
    if not targets:
        return []
    outputs = outputs.cpu()
    y = y.cpu()
    if len(targets) == 1 and targets[0].positive:
        return [BinaryRows.of(outputs[:, 1] - outputs[:, 0], y.flatten(), people)]
    shape = len(y), len(targets)
    columns = zip(outputs.reshape(shape).double().T, y.reshape(shape).T, strict=True)
    rows: list[TargetRows] = []
    for target, (predicted, actual) in zip(targets, columns, strict=True):
        if target.positive:
            rows.append(BinaryRows.of(predicted, actual, people))
        else:
            total = actual.sum()
            squares = actual.double().square().sum()
            squared_error = (predicted - actual).square().sum()
            rows.append(np.array([len(actual), total, squares, squared_error]))
    return rows


def target_censuses(targets: Sequence[Target], y: Tensor, people: Integers) -> list[Census]:
    """Count the rows and people for each target, by class if it is binary."""
    columns = y.cpu().reshape(len(y), len(targets)).numpy().T if targets else ()
    return [
        Census.of(people, labels if target.positive else None)
        for target, labels in zip(targets, columns, strict=True)
    ]


def exact_scores(target: Target, rows: TargetRows, census: Census, add: Sum = np.asarray) -> dict[str, Any]:
    """Return a target's scores over the rows that ``add`` sums and ``census`` counts, by default these."""
    if not isinstance(rows, BinaryRows):
        return _metrics(target, add(rows))
    counts = add(rows.histogram()).astype(np.float64)
    entries = _metrics(target, counts)
    if census.clustered and "auroc" in entries:
        sums = add(rows.cluster_sums(counts, entries["auroc"])).tolist()
        entries["auroc_interval"] = person_interval(entries["auroc"], sums, counts.sum(1).tolist(), census)
    return entries


def score_targets(
    targets: Sequence[Target], outputs: Tensor, y: Tensor, people: Integers | None = None
) -> dict[str, Any]:
    """Return the record entries for predictions that are all at hand; see :func:`target_rows`."""
    people = np.arange(len(y)) if people is None else people
    rows = target_rows(targets, outputs, y, people)
    censuses = target_censuses(targets, y, people)
    return target_record(targets, [*map(exact_scores, targets, rows, censuses)])


def target_record(targets: Sequence[Target], target_scores: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return each target's scores as record entries, under ``by_target`` for several targets."""
    named = {target.name: dict(entries) for target, entries in zip(targets, target_scores, strict=True)}
    return {"by_target": named} if len(named) > 1 else next(iter(named.values()), {})


def scores_by_target(targets: Sequence[Target], record: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return copies of each target's scores in a :func:`target_record`."""
    return [dict(record["by_target"][target.name] if len(targets) > 1 else record) for target in targets]


def areas_of(target_scores: Sequence[Mapping[str, Any]]) -> PartyAreas:
    """Return the AUROC and its interval from each target's scores."""
    return [
        [entries["auroc"], *entries["auroc_interval"]] if "auroc" in entries else None
        for entries in target_scores
    ]


def add_party_areas(target_scores: Sequence[dict[str, Any]], areas: Mapping[str, PartyAreas]) -> None:
    """Add the parties' AUROCs and intervals, given by name, to each target's scores."""
    for name, party_areas in areas.items():
        for entries, area in zip(target_scores, party_areas, strict=True):
            if area is not None:
                entries.setdefault("auroc_by_party", {})[name] = area[0]
                entries.setdefault("auroc_interval_by_party", {})[name] = list(area[1:])


def _metrics(target: Target, sums: Sums) -> dict[str, Any]:
    """Return a target's scores from its histogram (2, bins), or from the four sums of a numeric target."""
    if target.positive:
        return scores(sums) | {"positive": target.positive}
    count, total, squares, errors = sums.tolist()
    variance = squares / count - (total / count) ** 2
    explained = {"r2": 1 - errors / count / variance} if variance > 0 else {}
    return {"rmse": sqrt(errors / count) * target.unit, **explained}
