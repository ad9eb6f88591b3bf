"""Preprocessing from public ranges and categories, in which a sample depends on its own row alone.

Nothing is fitted or inferred. The declaration fixes each column's type, scale and categories, and every cell
is parsed without looking at another. Differential privacy therefore needs no budget for this step.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from datetime import date
from pathlib import Path
from typing import Final

import numpy as np

from hpc_fl.data.preprocessing import Feature, Preprocessor, Task, category_normaliser
from hpc_fl.data.source import ArraySource
from hpc_fl.data.tables.names import ALL, normalise_name
from hpc_fl.data.tables.raw import KnownType, RawColumn, RawTable
from hpc_fl.data.tables.type_inference import parse_cell
from hpc_fl.data.tables.typed import open_table
from hpc_fl.errors import DataError, few

Ranges = Mapping[str, tuple[float | date, float | date]]
"""The lowest and highest value of each column of numbers or dates."""
Categories = Mapping[str, Sequence[str]]
"""The possible values of each categorical column."""

_EPOCH: Final = date(1970, 1, 1)
_log = logging.getLogger(__name__)


def declared_preprocessor(
    ranges: Ranges, categories: Categories, targets: Sequence[str], features: Sequence[str], task: Task
) -> Preprocessor:
    """Build the preprocessing that a declaration describes, without reading any data.

    Args:
        ranges: Values are clipped to their range and scaled to [-1, 1]. A missing value becomes 0 and sets
            an indicator column.
        categories: Each category gets an indicator column. A target's categories are its classes, in order.
        targets: The names of the target columns.
        features: The feature columns. If empty, all declared columns but the targets, sorted by name.
        task: Whether the targets are classes or numbers.

    Raises:
        DataError: If a feature or target is not declared, or a declaration is contradictory.
    """
    columns = [
        *(_scaled_feature(name, *bounds) for name, bounds in ranges.items()),
        *(_categorical_feature(name, words) for name, words in categories.items()),
    ]
    declared = {normalise_name(column.name): column for column in columns}
    if twice := [column.name for column in columns if declared[normalise_name(column.name)] is not column]:
        raise DataError(f"data.ranges, data.categories: {twice[0]!r} is declared twice; declare it once")
    if not features or tuple(features) == ALL:
        features = sorted(declared.keys() - set(map(normalise_name, targets)))
    if missing := [repr(name) for name in features if normalise_name(name) not in declared]:
        raise DataError(f"data.features: {few(missing)} must be declared in data.ranges or data.categories")
    if not features:
        raise DataError(
            "data.ranges, data.categories: only the target is declared; declare every feature too, or, for "
            "a table of numbers that needs no scaling, give only data.classes"
        )
    first, *more = (
        _target_feature(declared.get(normalise_name(name)), name, task, len(targets)) for name in targets
    )
    chosen = tuple(declared[normalise_name(name)] for name in features)
    return Preprocessor(chosen, first, task, more=tuple(more), declared=True)


def read_declared(path: Path, recipe: Preprocessor, decimal: str | None) -> ArraySource:
    """Read the rows of a table that have a target, and preprocess them with a declared ``recipe``.

    Warnings about the cells are logged in this process only, because they describe private rows.

    Raises:
        DataError: If a column is missing, or a cell does not have its declared type.
    """
    described = (*recipe.features, *recipe.more, recipe.target)
    names = [one.name for one in described]
    as_text = dict.fromkeys(names, KnownType("text"))
    table = open_table(path, names[-1], names[:-1], decimal or ".", as_text, blank_rows=True)
    *columns, target = (
        _parse_column(path, one, column, decimal or ".")
        for one, column in zip(described, (*table.features, table.target), strict=True)
    )
    features, targets = columns[: len(recipe.features)], [target, *columns[len(recipe.features) :]]
    labelled = ~np.any([column.gaps for column in targets], 0)
    if not labelled.any():
        raise DataError(f"{path} has no row with a value of {recipe.target.name!r}")
    if not labelled.all():
        _log.warning("%s: %d rows without a target are not used", path, (~labelled).sum())
    if unused := [
        name for name in table.names if name and normalise_name(name) not in map(normalise_name, names)
    ]:
        _log.info("%s: columns %s are not declared as features, and are not used", path, few(unused))
    x = recipe.x(RawTable(tuple(column.rows(labelled) for column in features), target))
    try:
        return ArraySource(x, recipe.y(*(column.rows(labelled) for column in targets)))
    except DataError as error:
        raise DataError(f"{path}: {error}; list every class in data.categories") from error


def _scaled_feature(name: str, low: float | date, high: float | date) -> Feature:
    start, end = (float((one - _EPOCH).days if isinstance(one, date) else one) for one in (low, high))
    if isinstance(low, date) != isinstance(high, date) or not start < end:
        raise DataError(
            f"data.ranges.{name}: got [{low}, {high}], expected two numbers or two dates, the lower one first"
        )
    kind: Final = "date" if isinstance(low, date) else "number"
    return Feature(name, kind, (start + end) / 2, (end - start) / 2, gaps=True, bounds=(start, end))


def _categorical_feature(name: str, words: Sequence[str]) -> Feature:
    if not words or len(set(map(category_normaliser(words), words))) < len(words):
        raise DataError(f"data.categories.{name}: got {list(words)}, expected values that all differ")
    return Feature(name, "text", words=tuple(words))


def _target_feature(declared: Feature | None, name: str, task: Task, targets: int) -> Feature:
    if task == "regression":
        if declared is None or declared.kind != "number":
            raise DataError(f"data.ranges: the target {name!r} needs a range, such as {name}: [0, 100]")
        return Feature(declared.name, "number", declared.mean, declared.deviation, bounds=declared.bounds)
    if declared is None or len(declared.words) < 2:
        raise DataError(f"data.categories: the target {name!r} needs its classes, such as {name}: [0, 1]")
    if targets > 1 and len(declared.words) > 2:
        raise DataError(f"data.categories.{name}: each of several targets must have exactly two classes")
    return declared


def _parse_column(path: Path, feature: Feature, column: RawColumn, decimal: str) -> RawColumn:
    """Convert a column that was read as text to its declared type, cell by cell."""
    if feature.bounds is None:
        if unknown := int(((feature.codes(column) < 0) & ~column.gaps).sum()):
            _log.warning("%s: %d cells of %r are in no declared category", path, unknown, feature.name)
        return column
    parsed = [parse_cell(str(path), feature.name, word, feature.kind, decimal) for word in column.words]
    values = np.array([*parsed, np.nan])[column.values.astype(np.int64)]
    if outside := int(((values < feature.bounds[0]) | (values > feature.bounds[1])).sum()):
        _log.warning("%s: %d cells of %r are clipped to the declared range", path, outside, feature.name)
    return RawColumn(column.name, feature.kind, values)
