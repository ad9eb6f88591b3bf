"""The user's declarations about a table's columns: names, exclusions, codes and the positive outcome."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from typing import Any, Final, Self
from unicodedata import normalize

import numpy as np

from hpc_fl.errors import DataError
from hpc_fl.tables.preprocessing.categories import same_category
from hpc_fl.tables.readers import ReadOptions, read_numbers
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.parts import TableFile
from hpc_fl.tables.readers.raw import KnownType, RawColumn, RawTable
from hpc_fl.tables.readers.table import Table
from hpc_fl.tables.readers.typed import open_targets

Value = str | float
Values = Value | Sequence[Value]
"""One cell value or several. Numbers match by value, and text matches in any letter case."""

EVERY_COLUMN: Final = "*"
"""The key of ``data.missing`` whose codes apply to all columns."""
GENERIC_OUTCOMES: Final = ("negative", "positive")
"""The class names of a target whose positive outcome is spelt differently at different sites."""
_DECLARATIONS: Final = ("exclude", "missing", "categorical", "positive", "columns")


@dataclass(frozen=True)
class ColumnRules:
    """One site's declarations about its columns. Build them with :meth:`of`.

    Attributes:
        exclude: Columns that are not features.
        missing: Pairs of a column, or ``"*"`` for all columns, and its codes of a missing value.
        categorical: Columns whose numbers are category codes.
        positive: The target's values that are the positive outcome.
        columns: The column names of a file without a header.
        blank_merged_cells: See :class:`ReadOptions`. It belongs to a resumed run, and is no declaration.
        encoding: See :class:`ReadOptions`. It describes the files, and is not stored with a preprocessing.
        mixed_encodings: See :class:`ReadOptions`. It belongs to a resumed run too.
    """

    exclude: tuple[str, ...] = ()
    missing: tuple[tuple[str, tuple[str, ...]], ...] = ()
    categorical: tuple[str, ...] = ()
    positive: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    blank_merged_cells: bool = field(default=False, compare=False)
    encoding: str | None = field(default=None, compare=False)
    mixed_encodings: bool = field(default=False, compare=False)

    @classmethod
    def of(
        cls,
        *,
        exclude: Sequence[str] = (),
        missing: Values | Mapping[str, Values] = (),
        categorical: Sequence[str] = (),
        positive: Values = (),
        columns: Sequence[str] = (),
    ) -> Self:
        """Build the rules from the keys of ``data: files``.

        Args:
            exclude: Columns that are not features.
            missing: Codes of a missing value, for all columns or by column.
            categorical: Columns whose numbers are category codes.
            positive: The target's values that are the positive outcome.
            columns: The column names of a file without a header.
        """
        by_column = missing if isinstance(missing, Mapping) else {EVERY_COLUMN: missing}
        codes = tuple((name, spelt) for name, values in by_column.items() if (spelt := _spelt(values)))
        return cls(_spelt(exclude), codes, _spelt(categorical), _spelt(positive), _spelt(columns))

    @classmethod
    def from_options(cls, options: Mapping[str, Any]) -> Self:
        """Build the rules from a mapping that may have other keys too, such as :meth:`as_options` returns."""
        return cls.of(**{key: options[key] for key in _DECLARATIONS if key in options})

    def as_options(self) -> dict[str, Any]:
        """Return the declarations that are made, as the keys of ``data: files``."""
        values = vars(self) | {"missing": dict(self.missing)}
        return {key: values[key] for key in _DECLARATIONS if values[key]}

    @property
    def needs_preprocessing(self) -> bool:
        """Whether the rules make more of a table than a matrix of its numbers."""
        return bool(self._preprocessing_keys())

    def _preprocessing_keys(self) -> list[str]:
        return [f"data.{key}" for key in ("missing", "categorical", "positive") if getattr(self, key)]

    def require_preprocessing_allowed(self, prepare: str | None, classes: int | None, grows: bool) -> None:
        """Raise DataError if the rules need a fitted preprocessing, and another setting excludes it."""
        if not (keys := ", ".join(self._preprocessing_keys())):
            return
        if prepare == "none" or classes is not None:
            other = "data.prepare=none" if prepare == "none" else "data.classes"
            raise DataError(f"{keys}: the table must be preprocessed, which {other} excludes; remove {other}")
        if grows:
            raise DataError(
                f"{keys}: with data.online, declare every column in data.ranges and data.categories too"
            )

    def require_none(self, path: TableFile) -> None:
        """Raise DataError if anything is declared about ``path``, which holds arrays without columns."""
        if keys := ", ".join(f"data.{key}" for key in self.as_options()):
            raise DataError(f"{path}: its arrays have no named columns; remove {keys}, or use a table")

    def options(self, id_column: str | None = None, legacy: bool = False) -> ReadOptions:
        """Return the options for a table's reader. A table need not have every column that the rules name."""
        missing = dict(self.missing)
        if self.columns:
            present = {EVERY_COLUMN, *map(column_key, self.columns)}
            missing = {name: codes for name, codes in missing.items() if column_key(name) in present}
        return ReadOptions(
            self.columns,
            missing,
            self.exclude,
            id_column,
            legacy,
            header="strict" if self.columns else "optional",
            blank_merged_cells=self.blank_merged_cells,
            encoding=self.encoding,
            mixed_encodings=self.mixed_encodings,
        )

    def open(
        self,
        path: TableFile,
        targets: Sequence[str],
        features: Sequence[str] = (),
        decimal: str | None = None,
        known: Mapping[str, KnownType] | None = None,
        *,
        id_column: str | None = None,
        legacy: bool = False,
    ) -> RawTable:
        """Read a table into typed columns by all rules but ``positive``, which :meth:`outcome` applies.

        Args:
            path: The file.
            targets: The target columns.
            features: The feature columns. If empty, all other columns that are not excluded.
            decimal: The decimal mark. None infers it from the cells.
            known: The types of further columns.
            id_column: A column that is returned verbatim as ``RawTable.ids``.
            legacy: See :class:`ReadOptions`.

        Raises:
            DataError: If the file cannot be read.
        """
        known = dict.fromkeys(self.categorical, KnownType("text")) | dict(known or {})
        options = self.options(id_column, legacy)
        return open_targets(path, targets, features, decimal, known=known, options=options)

    def read_numeric(
        self,
        path: TableFile,
        target: str,
        features: Sequence[str] = (),
        decimal: str | None = None,
        *,
        id_column: str | None = None,
        legacy: bool = False,
    ) -> Table:
        """Read a table that holds only numbers. See :meth:`open` for the arguments.

        Raises:
            DataError: If a cell is not a number, or the table lacks an excluded column.
        """
        options = self.options(id_column, legacy)
        if self.exclude:
            names = open_targets(path, [target], [target], decimal, options=options).names
            self.require_columns(self.columns_among(names), names)
        return read_numbers(path, target, features, decimal, options=options)

    def _named_columns(self) -> list[tuple[str, str]]:
        """Return (key, column) for every column that the rules name."""
        missing = [name for name, _ in self.missing if name != EVERY_COLUMN]
        named = {"exclude": self.exclude, "missing": missing, "categorical": self.categorical}
        return [(key, name) for key, names in named.items() for name in names]

    def columns_among(self, names: Iterable[str]) -> set[str]:
        """Return the normalised names of the columns that the rules name and that are among ``names``."""
        return {column_key(name) for _, name in self._named_columns()} & set(map(column_key, names))

    def require_columns(self, known_keys: Collection[str], local_names: Sequence[str]) -> None:
        """Raise DataError if the rules name a column that no table has, which is probably misspelt.

        Args:
            known_keys: The results of :meth:`columns_among` for all tables.
            local_names: The column names of this site's tables, for the message.
        """
        for key, name in self._named_columns():
            if column_key(name) not in known_keys:
                close = get_close_matches(name, local_names, 1)
                hint = f"did you mean {close[0]!r}?" if close else "correct or remove the name"
                raise DataError(f"data.{key}: no table has a column {name!r}; {hint}")

    def within(self, names: Iterable[str]) -> Self:
        """Return the rules without those for columns that are not among ``names``."""
        kept = {EVERY_COLUMN, *self.columns_among(names)}
        return replace(
            self,
            exclude=tuple(name for name in self.exclude if column_key(name) in kept),
            missing=tuple(pair for pair in self.missing if column_key(pair[0]) in kept),
            categorical=tuple(name for name in self.categorical if column_key(name) in kept),
        )

    @property
    def outcomes(self) -> tuple[str, str]:
        """The names of the negative and the positive class."""
        name = "|".join(self.positive)
        return f"not {name}", name

    def is_positive(self, word: str) -> bool:
        """Return whether a cell of the target is a positive outcome."""
        return any(same_category(value, word) for value in self.positive)

    def positives_in(self, target: RawColumn) -> set[str]:
        """Return the values of ``positive`` that occur in a target column."""
        words = target.as_text().words if self.positive else ()
        return {value for value in self.positive if any(same_category(value, word) for word in words)}

    def outcome(self, target: RawColumn) -> RawColumn:
        """Return a target as text with class 1 for the positive outcome, or as it is if none is declared."""
        if not self.positive:
            return target
        text = target.as_text()
        # A missing cell has the index -1, which selects the final -1 and so stays missing.
        classes = np.array([*map(self.is_positive, text.words), -1], np.float64)
        return RawColumn(target.name, "text", classes[text.values.astype(np.int64)], self.outcomes)


NO_RULES: Final = ColumnRules()
"""The rules of a table about which nothing is declared."""


def _spelt(values: Values) -> tuple[str, ...]:
    """Return one or several values as a table would spell them."""

    def spelling(value: Value) -> str:
        if isinstance(value, bool):
            return "yes" if value else "no"
        return f"{value:.15g}" if isinstance(value, float) else normalize("NFC", str(value))

    return tuple(map(spelling, [values] if isinstance(values, str | int | float) else values))
