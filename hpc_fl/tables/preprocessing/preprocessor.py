"""The preprocessing that turns table columns into model inputs, identically at every site."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Literal, Self

import numpy as np

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.data.local import Preprocessing
from hpc_fl.data.source import Array, Int64Array
from hpc_fl.errors import DataError, few
from hpc_fl.tables.preprocessing.categories import are_outcomes, category_normaliser
from hpc_fl.tables.preprocessing.column_rules import GENERIC_OUTCOMES, NO_RULES, ColumnRules
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.raw import DateOrder, Kind, KnownType, RawColumn, RawTable

_OUTLIER_STDS: Final = 5.0
"""The distance from the training mean, in standard deviations, at which a new median is suspicious."""
MAX_CATEGORIES: Final = 1_000
"""The number of categories that a feature column may have in a table of any length."""
MAX_ONE_HOT_CELLS: Final = 2**26
"""The largest product of rows and categories for a column with more categories: 256 MiB in float32."""
Task = Literal["classification", "regression"]


def require_one_hot_fits(name: str, categories: int, rows: int) -> None:
    """Raise DataError if a column's one-hot encoding would grow with the square of the table's length."""
    if categories > MAX_CATEGORIES and categories * rows > MAX_ONE_HOT_CELLS:
        raise DataError(
            f"column {name!r} has {categories:,} categories, and the limit for {rows:,} rows is "
            f"{max(MAX_CATEGORIES, MAX_ONE_HOT_CELLS // rows):,}. If it identifies people, name it in "
            "data.subject. Otherwise add it to data.exclude, or raise data.least to drop rare categories."
        )


@dataclass(frozen=True)
class Feature:
    """The encoding of one column: standardisation for numbers and dates, or one-hot encoding for text.

    Attributes:
        name: The column's name.
        kind: Whether it holds numbers, dates or text.
        mean: The value that is subtracted, and that replaces missing values.
        deviation: The divisor: the standard deviation, or half of the declared range.
        gaps: Whether to add an indicator column for missing values.
        words: The categories. Other and missing values are encoded as all zeros.
        count: The number of training values at all sites.
        order: The order of its dates, if all sites write them alike.
        bounds: The declared range, to which values are clipped.
    """

    name: str
    kind: Kind
    mean: float = 0.0
    deviation: float = 1.0
    gaps: bool = False
    words: tuple[str, ...] = ()
    count: int = 0
    order: DateOrder = ""
    bounds: tuple[float, float] | None = None

    @property
    def known(self) -> KnownType:
        """The type and date order with which to read this column from a new table."""
        return KnownType(self.kind, self.order)

    @property
    def columns(self) -> list[str]:
        """The names of the model inputs that this column is encoded as."""
        if self.kind == "text":
            return [f"{self.name} is {word}" for word in self.words]
        if self.gaps:
            return [self.name, f"{self.name} is missing"]
        return [self.name]

    def of(self, raw: RawColumn) -> Array:
        """Encode a raw column as a float32 array of shape ``(n, len(self.columns))``."""
        encoded = np.zeros((len(raw.values), len(self.columns)), np.float32)
        self.encode(raw, encoded)
        return encoded

    def encode(self, raw: RawColumn, zeros: Array) -> int:
        """Encode a raw column into the first columns of ``zeros``, and return how many it takes."""
        if self.kind == "text":
            codes = self.codes(raw)
            known = np.flatnonzero(codes >= 0)
            zeros[known, codes[known]] = 1
            return len(self.words)
        missing = raw.gaps
        if raw.kind != self.kind and not missing.all():
            raise DataError(
                f"column {self.name!r} holds a {raw.kind}, where the model learned from a {self.kind}"
            )
        values = raw.values if self.bounds is None else raw.values.clip(*self.bounds)
        zeros[:, 0] = np.where(missing, 0.0, (values - self.mean) / self.deviation)
        if self.gaps:
            zeros[:, 1] = missing
        return 1 + self.gaps

    def codes(self, raw: RawColumn) -> Array:
        """Return each cell's index in ``words``, or -1 for an unknown or missing value."""
        raw = raw.as_text()
        normalise = category_normaliser(self.words)
        known = {normalise(word): index for index, word in enumerate(self.words)}
        # A missing cell has the index -1, which selects the final -1.
        indices = np.array([*(known.get(normalise(word), -1) for word in raw.words), -1])
        cell_codes: Array = indices[raw.values.astype(np.int64)]
        return cell_codes


@dataclass(frozen=True)
class Preprocessor:
    """The fitted or declared encoding of a table's features and targets.

    Attributes:
        features: The encoding of each feature column.
        target: The first target. Its categories are the classes in order, or it is standardised in a
            regression.
        task: Whether the targets are classes or numbers.
        remarks: Notes on dropped columns and on the classes.
        more: Any further targets, which are all binary or all numeric.
        declared: Whether it comes from public ranges and categories, and holds nothing computed from the
            data.
        rules: How this site reads its tables, which may differ between sites.
        target_values: The declared values of the targets, if ``rules`` reduce them to two classes.
        keeps_bands: Whether classes such as "<5" and "5" differ. Earlier releases read both as 5.
        plain: Whether it was made for tables of numbers, all of whose columns are read as such. A target
            without categories then keeps its labels, for a loss that takes them as numbers.
    """

    features: tuple[Feature, ...]
    target: Feature
    task: Task = "classification"
    remarks: tuple[str, ...] = ()
    more: tuple[Feature, ...] = ()
    declared: bool = False
    rules: ColumnRules = field(default=NO_RULES, compare=False)
    target_values: tuple[str, ...] = field(default=(), compare=False)
    keeps_bands: bool = field(default=True, compare=False)
    plain: bool = False

    @property
    def targets(self) -> tuple[Feature, ...]:
        """The encodings of all targets."""
        return self.target, *self.more

    @property
    def classes(self) -> int | None:
        """The number of classes, or None for a regression or several targets."""
        return len(self.target.words) if self.target.words and not self.more else None

    def of_outputs(self) -> Self:
        """Return the preprocessing that the model's outputs undo: labels that are numbers have one output."""
        return self if self.target.words else replace(self, task="regression")

    @cached_property
    def columns(self) -> tuple[str, ...]:
        """The names of the model's inputs, in order."""
        return tuple(name for feature in self.features for name in feature.columns)

    @property
    def has_positive(self) -> bool:
        """Whether this site declares which values of the targets are the positive outcome."""
        return bool(self.rules.positive) and self.task == "classification"

    def for_site(self, rules: ColumnRules) -> Self:
        """Return this preprocessing for a site that reads its tables by ``rules``.

        Raises:
            DataError: If the site declares a positive outcome, and the classes are not negative and positive.
        """
        with_rules = replace(self, rules=rules)
        words = self.target.words
        # Whether the class names come from a declared positive outcome, of one site or of several.
        declared = len(words) == 2 and (words[0] == f"not {words[1]}" or words == GENERIC_OUTCOMES)
        if with_rules.has_positive and not (declared or are_outcomes(words)):
            raise DataError(
                f"data.positive: got {few(rules.positive)}, but the run began with the classes {few(words)} "
                f"of {self.target.name!r}; remove it, or start a new run"
            )
        return with_rules

    def as_fitted(self, table: RawTable) -> RawTable:
        """Return a table whose columns are categories or numbers as those of the fitted tables were."""
        as_text = {column_key(feature.name) for feature in self.features if feature.kind == "text"}
        misread = [
            column.name
            for column in table.features
            if column.kind != "text" and column_key(column.name) in as_text
        ]
        if misread and table.again:
            table = table.again(misread)
        numbers = [feature.name for feature in self.features if feature.kind != "text"]
        return table.with_numbers(numbers if self.keeps_bands else [*numbers, *table.target_names])

    def x(self, table: RawTable, rows: Int64Array | None = None) -> Array:
        """Encode a table's features as a float32 array (n, inputs), matching columns by name.

        Args:
            table: The table.
            rows: The rows to encode. By default all.

        Raises:
            DataError: If a column is missing or has another type, or the result would not fit into memory.
        """
        shape = len(table.target.values if rows is None else rows), len(self.columns)
        advice = "exclude columns with many categories (data.exclude), or use a machine with more memory"
        require_memory(f"{shape[0]:,} rows of {shape[1]:,} inputs", 8 * shape[0] * shape[1], advice)
        x = np.zeros(shape, np.float32)
        start = 0
        for feature, column in zip(self.features, self._columns_of(table), strict=True):
            start += feature.encode(column if rows is None else column.rows(rows), x[:, start:])
        return x

    def _columns_of(self, table: RawTable) -> list[RawColumn]:
        by_key = {column_key(column.name): column for column in table.features}
        if missing := [feature.name for feature in self.features if column_key(feature.name) not in by_key]:
            names = few([column.name for column in by_key.values()])
            raise DataError(f"no column {missing[0]!r}, or it is empty; there are {names}")
        return [by_key[column_key(feature.name)] for feature in self.features]

    def strange(self, table: RawTable) -> Iterator[str]:
        """Yield warnings about a new table: empty columns, unknown categories and outlying medians."""
        for feature, column in zip(self.features, self._columns_of(table), strict=True):
            filled = ~column.gaps
            if not filled.any():
                yield f"warning: {feature.name!r} is empty in every row, and counts as unknown"
            elif feature.kind == "text":
                text = column.as_text()
                if (unknown := filled & (feature.codes(text) < 0)).any():
                    words = [text.words[int(code)] for code in dict.fromkeys(text.values[unknown].tolist())]
                    unknown_text = f"categories that the model does not know: {few(words)}"
                    yield f"warning: {feature.name!r}: {unknown.sum()} rows have {unknown_text}"
            else:
                values = np.sort(column.values[filled])
                median = (values[len(values) // 2] + values[(len(values) - 1) // 2]) / 2
                if abs(median - feature.mean) > _OUTLIER_STDS * feature.deviation:
                    yield (
                        f"warning: {feature.name!r}: the median is {median:.4g}, and the model learned "
                        f"from {feature.mean:.4g} on average: is it in another unit?"
                    )

    def y(self, *raw: RawColumn) -> Array:
        """Encode target columns that have no missing values.

        Returns:
            int64 classes or standardised float32 values, of shape (n,), or (n, k) for k targets.

        Raises:
            DataError: If a value is not one of the classes.
        """
        encoded = [
            self._encode_target(target, column) for target, column in zip(self.targets, raw, strict=True)
        ]
        return np.stack(encoded, 1) if self.more else encoded[0]

    def _encode_target(self, target: Feature, raw: RawColumn) -> Array:
        if self.task == "regression":
            return target.of(raw)[:, 0]
        if not target.words:
            return raw.values.astype(np.int64)
        if self.has_positive:
            return self.rules.outcome(raw).values.astype(np.int64)
        codes: Array = target.codes(raw).astype(np.int64)
        if (codes < 0).any():
            word = raw.as_text().words[int(raw.as_text().values[codes.argmin()])]
            raise DataError(f"{word!r} is no class of {target.name!r} ({few(target.words)})")
        return codes

    def dumps(self) -> str:
        """Serialise the preprocessing as JSON."""
        features = [vars(feature) for feature in self.features]
        more = [vars(target) for target in self.more]
        tree = {"features": features, "target": vars(self.target), "task": self.task, "remarks": self.remarks}
        rest = {"more": more, "declared": self.declared, "rules": self.rules.as_options()}
        return json.dumps({**tree, **rest, "keeps_bands": self.keeps_bands, "plain": self.plain}, indent=2)

    @classmethod
    def loads(cls, text: str) -> Self:
        """Rebuild a preprocessing from the JSON that :meth:`dumps` wrote."""
        tree: dict[str, Any] = json.loads(text)
        features = tuple(map(_feature_from_json, tree["features"]))
        target = _feature_from_json(tree["target"])
        more = tuple(map(_feature_from_json, tree.get("more", ())))
        declared = tree.get("declared", False)
        rules = ColumnRules.from_options(tree.get("rules", {}))
        remarks = tuple(tree["remarks"])
        flags = {name: tree.get(name, False) for name in ("keeps_bands", "plain")}
        return cls(features, target, tree["task"], remarks, more, declared, rules, **flags)


def _feature_from_json(tree: dict[str, Any]) -> Feature:
    bounds = tree.get("bounds")
    arguments: dict[str, Any] = tree | {"words": tuple(tree["words"]), "bounds": bounds and tuple(bounds)}
    return Feature(**arguments)


def as_preprocessor(recipe: Preprocessing | None) -> Preprocessor | None:
    """Narrow the type of a preprocessing that the engine has held, which knows only its interface."""
    assert recipe is None or isinstance(recipe, Preprocessor)
    return recipe
