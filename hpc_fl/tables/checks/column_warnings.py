"""Warnings about what one table shows by itself: undeclared missing-value codes, and target leakage.

The warnings quote cells, so they stay at the site. Their thresholds rise with the number of columns, so that
a wide table without faults gets no warning by chance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import lgamma, log
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import few
from hpc_fl.tables.preprocessing.profile import Floats, Profile

_FALSE_ALARMS: Final = 1e-4
"""The probability with which chance alone may trigger one kind of warning in a table."""
_HIGH_CODES: Final = (9, 88, 98, 99, 99.9, 777, 888, 997, 998, 999, 999.9, 8888, 9998, 9999, 99999, 999999)
_LOW_CODES: Final = (-1, -7, -8, -9, -77, -88, -98, -99, -99.9, -999, -999.9, -9999, -99999)
_CODES: Final = np.array([*_HIGH_CODES, *_LOW_CODES], np.float32)
"""Customary codes of a missing value, in float32 because tables of numbers are read in it."""
_MIN_VALUES: Final = 10
_MIN_REPEATS: Final = 3
_MAX_CODES: Final = 20
"""The number of distinct values above which numbers are measurements."""
_LEAKAGE_CORRELATION: Final = 0.9999
"""The absolute correlation with a regression target above which a feature gets a leakage warning."""


@dataclass(frozen=True)
class Finding:
    """A warning about one column of one table.

    Attributes:
        column: The column's name.
        detail: What was found, as a predicate of the column. It may quote cells and statistics.
        advice: What to do. Findings with the same advice share a line.
    """

    column: str
    detail: str
    advice: str


def warning_lines(party: str, findings: Iterable[Finding]) -> list[str]:
    """Return one line for each kind of finding in a party's table."""
    by_advice: dict[str, list[str]] = {}
    for finding in findings:
        by_advice.setdefault(finding.advice, []).append(f"{finding.column!r} {finding.detail}")
    return [f"warning: {party}: {few(details)}: {advice}" for advice, details in by_advice.items()]


def required_surprise(columns: int) -> float:
    """Return the negative log probability that a finding needs, if so many columns are searched for it."""
    return log(max(columns, 1) / _FALSE_ALARMS)


def missing_codes(
    names: Sequence[str], columns: Sequence[NDArray[Any] | None], profile: Profile
) -> Iterator[Finding]:
    """Find numbers such as 999 or -9, and zeros among measurements, that seem to stand for missing values."""
    # Only a column whose extremes may be a code is worth sorting.
    ends = np.stack([profile.low, profile.high]).astype(np.float32)
    measured = profile.distinct > _MAX_CODES
    suspects = np.isin(ends, _CODES).any(0) | (measured & ((profile.low == 0) | (profile.high > 999)))
    for index in np.flatnonzero(suspects & (profile.count >= _MIN_VALUES)).tolist():
        values = columns[index]
        assert values is not None
        distinct, counts = np.unique(values[~np.isnan(values)].astype(np.float32), return_counts=True)
        candidates = np.flatnonzero(np.isin(distinct, _CODES) | (distinct == 0)).tolist()
        if codes := [f"{distinct[at]:g}" for at in candidates if _is_missing_code(at, distinct, counts)]:
            advice = "if that means a missing value, declare it in data.missing"
            yield Finding(names[index], f"has {' and '.join(codes)} apart from its other values", advice)


def _is_missing_code(at: int, distinct: NDArray[np.float32], counts: NDArray[np.intp]) -> bool:
    """Return whether ``distinct[at]`` stands apart from a column's other sorted values."""
    code = float(distinct[at])
    repeats = counts[at]
    # A column may have several codes, such as 998 and 999, or -8 and -9. The codes of this sign that are
    # not much smaller are therefore no part of the rest.
    others = (distinct != 0) if code == 0 else ~(np.isin(distinct, _CODES) & (distinct / code > 0.7))
    rest = distinct[others].astype(np.float64)
    rest_counts = counts[others]
    if not len(rest):
        return False

    # A repeated zero is suspicious among positive measurements that lie far from zero.
    if code == 0:
        mean = np.average(rest, weights=rest_counts)
        deviation = np.sqrt(np.average((rest - mean) ** 2, weights=rest_counts))
        return bool(
            repeats >= _MIN_REPEATS and len(rest) > _MAX_CODES and rest[0] > 0 and mean > 3.5 * deviation
        )
    if code < 0 <= rest[0]:  # The only negative values are codes.
        return bool(code < -1 or rest[0] > 1)  # -1, 0 and 1 are ordinary values.

    # ``gap`` is how far the code lies outside the range of the rest, and a spike is a code that is far more
    # frequent than the highest other values. The smaller a code, the more likely it is a real value, and the
    # more evidence it needs.
    gap = max(code - rest[-1], rest[0] - code)
    spread = rest[-1] - rest[0]
    if abs(code) < 10:
        return bool(gap > spread and repeats >= _MIN_REPEATS)
    spike = repeats >= 5 and repeats > 3 * rest_counts[-5:].max()
    if abs(code) < 100:
        return bool((gap > spread and repeats > 1) or gap > 4 * spread or (gap > 2 and spike))
    return bool(gap > spread or (gap > 0 and spike) or (repeats >= 5 and repeats > 3 * rest_counts.max()))


def telling_gaps(
    gaps: Sequence[tuple[str, NDArray[np.bool_]]], target: str, y: NDArray[Any]
) -> Iterator[Finding]:
    """Find columns whose being empty gives a target away, such as a cause of death.

    Args:
        gaps: The name and the mask of missing values (n,) of each column that has any.
        target: The target's name.
        y: The classes (n,), or float values, which are divided at their median.
    """
    if not gaps:
        return
    classes = (y > np.median(y)).astype(np.int64) if y.dtype.kind == "f" else y
    sizes = np.bincount(classes)
    for name, empty in gaps:
        among_empty = np.bincount(classes[empty], minlength=len(sizes))
        if _gives_away(among_empty, sizes, required_surprise(len(gaps) * len(sizes))):
            advice = "if it is filled in after the outcome is known, exclude it with data.exclude"
            yield Finding(name, f"gives {target!r} away by being empty or not", advice)


def _gives_away(among_empty: NDArray[np.intp], sizes: NDArray[np.intp], surprise: float) -> bool:
    """Return whether being empty nearly coincides with a class, or nearly implies one that is not dominant.

    ``among_empty`` and ``sizes`` count each class's rows with an empty cell, and all its rows. The
    association must also be significant: its negative log probability must exceed ``surprise``.
    """
    rows = float(sizes.sum())
    empty = float(among_empty.sum())
    groups = np.array([empty, rows - empty])
    margins = np.stack([sizes, rows - sizes], 1)  # (class, in it or not)
    if not groups.all():
        return False

    # A 2 x 2 contingency table for each class.
    in_class = np.stack([among_empty, sizes - among_empty], 1)
    observed = np.stack([in_class, groups - in_class], 1)  # (class, in it or not, empty or not)
    expected = margins[:, :, None] * groups / rows
    with np.errstate(divide="ignore", invalid="ignore"):
        log_ratio = np.nansum(observed * np.log(observed / expected), (1, 2))  # Half of the G statistic.
        phi = np.sqrt(np.nansum((observed - expected) ** 2 / expected, (1, 2)) / rows)
    # phi is the correlation of the two flags. A class is implied if it has 95% of the empty rows or of the
    # filled rows, but at most 75% of all rows.
    implies = (in_class >= 0.95 * groups).any(1) & (sizes <= 0.75 * rows)
    return bool(((log_ratio > surprise) & (implies | (phi > 0.8))).any())


def leaking_inputs(names: Sequence[str], x: NDArray[Any], target: str, y: NDArray[Any]) -> Iterator[Finding]:
    """Find the model inputs ``x`` (n, inputs) that alone determine ``y`` (n,): two classes, or floats."""
    if len(y) < _MIN_VALUES:
        return
    if y.dtype.kind == "f":
        leaks = np.abs(_correlations(x, y.astype(np.float64))) > _LEAKAGE_CORRELATION
    else:
        no = (y == 0)[:, None]
        yes = (y == 1)[:, None]
        # The logarithm of the number of ways in which the two classes can be arranged among the rows.
        log_orders = lgamma(len(y) + 1) - lgamma(no.sum() + 1) - lgamma(yes.sum() + 1)
        if not (no | yes).all() or log_orders < required_surprise(2 * len(names)):
            return
        # An input leaks if one threshold separates the two classes perfectly.
        yes_is_higher = x.max(0, where=no, initial=-np.inf) < x.min(0, where=yes, initial=np.inf)
        no_is_higher = x.max(0, where=yes, initial=-np.inf) < x.min(0, where=no, initial=np.inf)
        leaks = yes_is_higher | no_is_higher
    for index in np.flatnonzero(leaks).tolist():
        advice = "if it is recorded after the outcome, exclude it with data.exclude"
        yield Finding(names[index], f"alone predicts {target!r}", advice)


def _correlations(x: NDArray[Any], y: Floats) -> Floats:
    """Return the correlation of each column of ``x`` with ``y``, or NaN if it is constant."""
    y = y - y.mean()
    # Each column's sum of squared differences from its mean, without a centred copy of x.
    squares = np.einsum("ij,ij->j", x, x, dtype=np.float64) - x.sum(0, dtype=np.float64) ** 2 / len(x)
    varies = x.min(0) < x.max(0)
    with np.errstate(divide="ignore", invalid="ignore"):
        correlations: Floats = np.einsum("ij,i->j", x, y, dtype=np.float64) / np.sqrt(squares * (y @ y))
    return np.where(varies, correlations, np.nan)
