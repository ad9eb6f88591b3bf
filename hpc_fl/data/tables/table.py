"""Conversion of a file's columns to a numeric table, with errors that name the row and the column."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from hpc_fl.data.source import Array
from hpc_fl.data.tables.cells import parse_numbers
from hpc_fl.data.tables.names import display_names, is_id_name, select_columns
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    import pyarrow as pa

CellLocator = Callable[[int, int], tuple[str, str]]
"""Maps a zero-based (row, column) to its location for error messages, such as "line 7", and its text."""
_ADVICE: Final = (
    "encode text as numbers, and fill in or drop missing values, the same way at every site; "
    "data.features chooses columns"
)
_MIN_ROWS: Final = 5
"""The minimum number of rows for detecting counters and totals. Fewer rows may match by chance."""
_EMPTY: Final = "is empty and is no feature"
REPEATS: Final = "is called a number, but is taken for a feature"


@dataclass(frozen=True)
class Table:
    """A table of numbers.

    Attributes:
        columns: The features' names; empty for an array of any shape.
        x: The features, (n, ...).
        y: The targets, (n, ...).
        remarks: What was assumed to read the file.
        guessed_features: The cells decided whether some column is a feature or numbers the rows.
        decimals: The decimal marks with which the columns were read.
    """

    columns: tuple[str, ...]
    x: Array
    y: Array
    remarks: tuple[str, ...] = ()
    guessed_features: bool = False
    decimals: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Columns:
    """The selected columns of a file as an Arrow table. Methods take indices into ``content``.

    Attributes:
        path: The file.
        names: The names of all columns in the file, empty for unnamed ones.
        chosen: The file's column index for each column of ``content``. The target is last.
        asked: Whether the user named the features.
        content: The cells.
        place: Locates a cell for error messages.
        decimal: The default decimal mark of text cells.
        decimals: The decimal mark of each file column whose cells determine it.
    """

    path: Path
    names: Sequence[str]
    chosen: Sequence[int]
    asked: bool
    content: pa.Table
    place: CellLocator
    decimal: str = "."
    decimals: Mapping[int, str] = field(default_factory=dict)

    def table(self, remarks: Sequence[str] = ()) -> Table:
        """Convert features and target to numbers, dropping row names and ids unless requested.

        Raises:
            DataError: If a cell is not a finite number, there is no row or feature, or the last row holds
                totals.
        """
        rows, (*others, target) = len(self.content), range(len(self.chosen))
        if not rows:
            raise DataError(f"{self.path} has no rows")
        x = np.empty((rows, len(others)), np.float32)
        notes, names = list(remarks), list[str]()
        for column in others:
            if not self.asked and (reason := self.no_feature(column)):
                notes += [f"{self.name(column)} {reason}"] * bool(
                    reason != _EMPTY or self._header_name(column)
                )
                continue
            values, remark = self._values(column)
            numbered = len(others) > 1 and is_id_name(self._header_name(column))
            if not self.asked and (id_evidence := describe_id_values(values, numbered)):
                no_feature = numbered and id_evidence != REPEATS
                leave_out = "and is no feature" if no_feature else "(data.features leaves it out)"
                notes.append(f"{self.name(column)} {id_evidence} {leave_out}")
                if no_feature:
                    continue
            notes += [f"{self.name(column)}: {remark}"] * bool(remark)
            x[:, len(names)] = values
            names.append(self.title(column))
        y, remark = self._values(target)
        notes += [f"{self.name(target)}: {remark}"] * bool(remark)
        if not names:
            raise DataError(f"{self.path} has no column but {self.name(target)}: nothing to learn from")
        x = x[:, : len(names)]
        self.refuse_totals(x, y)
        guessed = not self.asked and any(
            not name or is_id_name(name) for name in map(self._header_name, others)
        )
        return Table(tuple(names), x, y, tuple(notes), guessed, frozenset(map(self.sign, (*others, target))))

    def _header_name(self, column: int) -> str:
        return self.names[self.chosen[column]]

    def title(self, column: int) -> str:
        """Return a column's name, or "column N" if it has none."""
        return self._header_name(column) or self.name(column)

    def name(self, column: int) -> str:
        """Return a column's quoted name for messages, or "column N" if it has none."""
        return (
            repr(self._header_name(column))
            if self._header_name(column)
            else f"column {self.chosen[column] + 1}"
        )

    def sign(self, column: int) -> str:
        """Return a column's decimal mark."""
        return self.decimals.get(self.chosen[column], self.decimal)

    def no_feature(self, column: int) -> str:
        """Return why a column is not a feature (empty, row names or text ids), or "" if it is one."""
        content = self.content.column(column)
        if content.null_count == len(content):
            return _EMPTY
        if name := self._header_name(column):
            all_differ = len(content) >= _MIN_ROWS and len(content.unique()) == len(content)
            names_rows = is_id_name(name) and str(content.type) == "string" and all_differ
            return "has another text in each row and is no feature" if names_rows else ""
        if str(content.type) == "string":
            first, last = content[0].as_py() or "", content[-1].as_py() or ""
            if first.isdigit() and not last.isdigit():
                where, _ = self.place(len(content) - 1, self.chosen[column])
                raise DataError(f"{self.path}, {where} is called {last!r}, others are numbered: a total?")
        elif has_fractions(content):
            return ""
        return "has no name and is taken for the rows' names, no feature"

    def _values(self, column: int) -> tuple[Array, str]:
        """Return a column as numbers and a remark. Raise DataError unless all are finite as float32."""
        from pyarrow import types

        content, remark = self.content.column(column), ""
        if types.is_dictionary(content.type):
            content = content.cast(content.type.value_type)
        if types.is_string(content.type) or types.is_large_string(content.type):
            coded = content.fill_null("").dictionary_encode().unify_dictionaries()
            parsed, remark = parse_numbers(coded.chunk(0).dictionary.to_pylist(), self.sign(column))
            values = np.array(parsed)[np.concatenate([chunk.indices.to_numpy() for chunk in coded.chunks])]
        elif types.is_temporal(content.type):
            values = np.full(len(content), np.nan)
        else:
            values = content.cast("float64", safe=False).to_numpy()
        with np.errstate(over="ignore"):
            invalid = np.flatnonzero(~np.isfinite(values.astype(np.float32)))
        if len(invalid):
            where, cell = self.place(int(invalid[0]), self.chosen[column])
            raise DataError(
                f"{self.path}, {where}, column {self.name(column)}: got {cell!r}, expected a number; "
                f"{_ADVICE}"
            )
        return values, remark

    def refuse_totals(self, x: Array, y: Array) -> None:
        """Raise DataError if the last row holds the sums of the rows above it."""
        if len(y) < _MIN_ROWS:
            return
        sums = [*x[:-1].sum(0, dtype=np.float64), y[:-1].sum()]
        larger = (x[-1] > x[:-1].max(0)).sum() + (y[-1] > y[:-1].max())
        if larger > 1 and np.allclose([*x[-1], y[-1]], sums, rtol=1e-5):
            where, _ = self.place(len(y) - 1, self.chosen[0])
            raise DataError(f"{self.path}, {where} has the sums of the rows above: remove it")


def has_fractions(column: pa.ChunkedArray) -> bool:
    """Return whether a column may contain non-integers. A text column always may."""
    if str(column.type) != "double":
        return str(column.type) == "string"
    values = column.to_numpy()
    return bool((values[np.isfinite(values)] % 1 != 0).any())


def describe_id_values(values: Array, named: bool) -> str:
    """Describe why the values look like row numbers or ids, or return "" if they do not.

    ``named`` says whether the column's name suggests an identifier.
    """
    steps = len(values) - 1
    if steps < _MIN_ROWS - 1 or (values % 1).any():
        return ""
    if values[-1] - values[0] == steps and (np.diff(values) == 1).all():
        return "only counts the rows"
    return "" if not named else "numbers the rows" if len(np.unique(values)) == len(values) else REPEATS


def open_parquet(
    path: Path, target: str, features: Sequence[str], decimal: str | None = None, **_: object
) -> tuple[Columns, Sequence[str]]:
    """Read the feature and target columns of a Parquet file, and return them with no remarks.

    ``decimal`` is the decimal mark of text cells.
    """
    from pyarrow import ArrowException, parquet

    try:
        present = parquet.read_schema(path).names
        names = display_names(present)
        chosen = select_columns(path, names, target, features)
        content = parquet.read_table(path, columns=[present[place] for place in chosen])
    except (ArrowException, OSError) as error:
        raise DataError(f"{path} cannot be read as Parquet ({error}): write it again") from error

    def place(row: int, column: int) -> tuple[str, str]:
        return f"row {row + 1}", str(content.column(chosen.index(column))[row].as_py())

    return Columns(path, names, chosen, bool(features), content, place, decimal or "."), ()


def read_parquet(path: Path, target: str, features: Sequence[str], decimal: str | None = None) -> Table:
    """Read a Parquet file as a numeric table. See :func:`open_parquet` for the arguments."""
    columns, remarks = open_parquet(path, target, features, decimal)
    return columns.table(remarks)
