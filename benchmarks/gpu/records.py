"""The records that all cases of the GPU benchmark build."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import median
from typing import Any

from hpc_fl.bench.record import Record


def compare(
    case: str,
    value: float,
    baseline: str = "",
    baseline_value: float | None = None,
    target: float | None = None,
    **more: Any,
) -> Record:
    """Return a record, which has no ratio and no target if the baseline was not measured."""
    if baseline_value:
        return Record.of(case, value, baseline, baseline_value, target, **more)
    return replace(Record.of(case, value, "", 1, None, **more), yardstick_seconds=None, ratio=None)


def failure(case: str) -> Record:
    """Return the record of a run that has failed, for which ``--strict`` exits with 1."""
    return replace(compare(f"{case}: the run failed", 0, unit="runs"), holds=False)


def median_of(results: Sequence[dict[str, Any]], key: str) -> float | None:
    """Return the median of a figure over the seeds' results, or None without results."""
    return median(result[key] for result in results) if results else None
