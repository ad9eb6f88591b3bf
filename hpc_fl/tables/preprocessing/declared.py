"""Preprocessing from public ranges and categories, in which a sample depends on its own row alone.

Nothing is fitted or inferred. The declaration fixes each column's type, scale and categories, and every cell
is parsed without looking at another. Differential privacy therefore needs no budget for this step.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import date
from typing import Final

import numpy as np

from hpc_fl.data.source import ArraySource
from hpc_fl.errors import DataError, few
from hpc_fl.tables.preprocessing.categories import are_outcomes, category_normaliser, same_category
from hpc_fl.tables.preprocessing.column_rules import GENERIC_OUTCOMES, NO_RULES, ColumnRules
from hpc_fl.tables.preprocessing.preprocessor import Feature, Preprocessor, Task
from hpc_fl.tables.readers.names import ALL, column_key, compose
from hpc_fl.tables.readers.parts import TableFile
from hpc_fl.tables.readers.raw import KnownType, RawColumn, RawTable
from hpc_fl.tables.readers.type_inference import parse_cell
from hpc_fl.tables.readers.typed import open_table

Ranges = Mapping[str, tuple[float | date, float | date]]
"""The lowest and highest value of each column of numbers or dates."""
Categories = Mapping[str, Sequence[str]]
"""The possible values of each categorical column."""

_EPOCH: Final = date(1970, 1, 1)
_log = logging.getLogger(__name__)


def declared_preprocessor(
    ranges: Ranges,
    categories: Categories,
    targets: Sequence[str],
    features: Sequence[str],
    task: Task,
    rules: ColumnRules = NO_RULES,
    subject: str | None = None,
) -> Preprocessor:
    """Build the preprocessing that a declaration describes, without reading any data.

    Args:
        ranges: Values are clipped to their range and scaled to [-1, 1]. A missing value becomes 0 and sets
            an indicator column.
        categories: Each category gets an indicator column. A target's categories are its classes, in order.
        targets: The names of the target columns.
        features: The feature columns. If empty, all declared columns but the targets, sorted by name.
        task: Whether the targets are classes or numbers.
        rules: The other declarations about the columns.
        subject: The column that identifies a person, which is not a feature by default.

    Raises:
        DataError: If a feature or target is not declared, or a declaration is contradictory.
    """
    columns = [
        *(_scaled_feature(name, *bounds) for name, bounds in ranges.items()),
        *(_categorical_feature(name, words) for name, words in categories.items()),
    ]
    declared = {column_key(column.name): column for column in columns}
    # Of two declarations with one key, the dictionary has kept only the later one.
    if twice := [column.name for column in columns if declared[column_key(column.name)] is not column]:
        raise DataError(f"data.ranges, data.categories: {twice[0]!r} is declared twice; declare it once")

    if not features or tuple(features) == ALL:
        not_features = set(map(column_key, (*targets, *rules.exclude, subject or "")))
        features = sorted(declared.keys() - not_features)
    if ranged := {*map(column_key, rules.categorical)} & {*map(column_key, ranges)}:
        raise DataError(f"data.categorical: {min(ranged)!r} has a range; list its codes in data.categories")
    if missing := [repr(name) for name in features if column_key(name) not in declared]:
        raise DataError(f"data.features: {few(missing)} must be declared in data.ranges or data.categories")
    if not features:
        raise DataError(
            "data.ranges, data.categories: only the target is declared; declare every feature too, or, for "
            "a table of numbers that needs no scaling, give only data.classes"
        )

    chosen = tuple(declared[column_key(name)] for name in features)
    values = tuple[str, ...]()
    if rules.positive:  # The targets' declared values are reduced to a negative and a positive class.
        values = _target_values([declared.get(column_key(name)) for name in targets], rules)
        declared |= {column_key(name): Feature(name, "text", words=rules.outcomes) for name in targets}
    first, *more = (
        _target_feature(declared.get(column_key(name)), name, task, len(targets)) for name in targets
    )
    return Preprocessor(
        chosen, first, task, more=tuple(more), declared=True, rules=rules, target_values=values
    )


def common_declaration(recipes: Sequence[Preprocessor]) -> list[Preprocessor]:
    """Return the sites' declared preprocessing with common class names, if their positive values differ."""
    if len({recipe.target.words for recipe in recipes}) < 2 or not any(
        recipe.has_positive for recipe in recipes
    ):
        return list(recipes)

    def renamed(recipe: Preprocessor) -> Preprocessor:
        if not recipe.has_positive and not all(are_outcomes(target.words) for target in recipe.targets):
            return recipe
        first, *more = (replace(target, words=GENERIC_OUTCOMES) for target in recipe.targets)
        return replace(recipe, target=first, more=tuple(more))

    return [*map(renamed, recipes)]


def read_declared(
    path: TableFile, recipe: Preprocessor, decimal: str | None, subject: str | None = None
) -> tuple[ArraySource, RawColumn | None]:
    """Read the rows of a table that have a target, and preprocess them with a declared ``recipe``.

    Warnings about the cells are logged in this process only, because they describe private rows.

    Returns:
        The samples, and their cells of the column ``subject`` if one is named.

    Raises:
        DataError: If a column is missing, or a cell does not have its declared type.
    """
    described = (*recipe.features, *recipe.more, recipe.target)
    rules = recipe.rules
    names = [feature.name for feature in described]
    decimal = decimal or "."
    as_text = dict.fromkeys(names, KnownType("text"))
    table = open_table(
        path, names[-1], names[:-1], decimal, as_text, blank_rows=True, options=rules.options(subject)
    )
    rules.require_columns(rules.columns_among(table.names), table.names)

    # Further targets were read as features, and follow the real ones.
    *columns, target = (*table.features, table.target)
    features = [_parse_column(path, *pair, decimal) for pair in zip(recipe.features, columns, strict=False)]
    targets = [target, *columns[len(features) :]]
    if recipe.has_positive:
        _check_outcomes(path, recipe, targets)
    else:
        targets = [_parse_column(path, *pair, decimal) for pair in zip(recipe.targets, targets, strict=True)]
    labelled = np.flatnonzero(~np.any([column.gaps for column in targets], 0))
    if not len(labelled):
        raise DataError(f"{path} has no row with a value of {recipe.target.name!r}")

    if unlabelled_rows := len(target.values) - len(labelled):
        _log.warning("%s: %d rows without a target are not used", path, unlabelled_rows)
    for remark in table.remarks:
        if remark.startswith("warning: "):
            _log.warning("%s: %s", path, remark.removeprefix("warning: "))
    used = {"", *map(column_key, (*names, *rules.exclude, subject or ""))}
    if unused := [name for name in table.names if column_key(name) not in used]:
        _log.info("%s: columns %s are not declared as features, and are not used", path, few(unused))

    x = recipe.x(RawTable(tuple(features), target), labelled)
    try:
        y = recipe.y(*(column.rows(labelled) for column in targets))
    except DataError as error:
        raise DataError(f"{path}: {error}; list every class in data.categories") from error
    return ArraySource(x, y), None if table.ids is None else table.ids.rows(labelled)


def _check_outcomes(path: TableFile, recipe: Preprocessor, targets: Sequence[RawColumn]) -> None:
    """Raise DataError unless the targets' values are declared, or else include every positive value."""
    if not recipe.target_values:
        occurring = {value for target in targets for value in recipe.rules.positives_in(target)}
        if absent := [repr(value) for value in recipe.rules.positive if value not in occurring]:
            raise DataError(
                f"data.positive: {path} has no {few(absent)} in {recipe.target.name!r}; correct it, or list "
                "all values of the target in data.categories"
            )
        return
    for target in targets:
        for word in target.words:
            if not any(same_category(value, word) for value in recipe.target_values):
                raise DataError(
                    f"{path}: {word!r} is no value of {target.name!r}; list every value in data.categories"
                )


def _target_values(targets: Sequence[Feature | None], rules: ColumnRules) -> tuple[str, ...]:
    """Return the targets' declared categories, if any. Raise DataError if a positive value is not one."""
    values = tuple(dict.fromkeys(word for target in targets if target is not None for word in target.words))
    absent = [
        repr(value) for value in rules.positive if not any(same_category(value, word) for word in values)
    ]
    if values and absent:
        raise DataError(
            f"data.positive: {few(absent)} is not among the target's data.categories ({few(values)}); "
            "correct one of them"
        )
    return values


def _scaled_feature(name: str, low: float | date, high: float | date) -> Feature:
    start, end = (float((bound - _EPOCH).days if isinstance(bound, date) else bound) for bound in (low, high))
    if isinstance(low, date) != isinstance(high, date) or not start < end:
        raise DataError(
            f"data.ranges.{name}: got [{low}, {high}], expected two numbers or two dates, the lower one first"
        )
    kind: Final = "date" if isinstance(low, date) else "number"
    return Feature(
        name, kind, mean=(start + end) / 2, deviation=(end - start) / 2, gaps=True, bounds=(start, end)
    )


def _categorical_feature(name: str, words: Sequence[str]) -> Feature:
    if not words or len(set(map(category_normaliser(words), words))) < len(words):
        raise DataError(f"data.categories.{name}: got {list(words)}, expected values that all differ")
    return Feature(name, "text", words=tuple(map(compose, words)))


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


def _parse_column(path: TableFile, feature: Feature, column: RawColumn, decimal: str) -> RawColumn:
    """Convert a column that was read as text to its declared type, cell by cell."""
    if feature.bounds is None:
        if unknown := int(((feature.codes(column) < 0) & ~column.gaps).sum()):
            _log.warning("%s: %d cells of %r are in no declared category", path, unknown, feature.name)
        return column
    parsed = [parse_cell(str(path), feature.name, word, feature.kind, decimal) for word in column.words]
    # A missing cell has the index -1, which selects the final NaN.
    values = np.array([*parsed, np.nan])[column.values.astype(np.int64)]
    if outside := int(((values < feature.bounds[0]) | (values > feature.bounds[1])).sum()):
        _log.warning("%s: %d cells of %r are clipped to the declared range", path, outside, feature.name)
    return RawColumn(column.name, feature.kind, values)
