"""Columns of a file as numbers, and what is refused of them, by row and name."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from hpc_fl.data.source import Array
from hpc_fl.data.tables.cells import numbers
from hpc_fl.data.tables.names import as_named, choose, is_number
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    import pyarrow as pa

Place = Callable[[int, int], tuple[str, str]]
"""Of a row and a column, both from 0: where that is, for a message, and what stands there."""
_ADVICE: Final = (
    "make numbers of text, and fill in or leave out what is missing, the same way at every site; "
    "data.features chooses columns"
)
_COUNTED: Final = 5
"""Fewer rows may count up by chance."""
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
    """Columns of a file. ``names``: of all that it has, empty without one; ``chosen``: the places of those in
    ``content``, the target last; ``asked``: whether the user named the features. ``decimal``: the sign before
    decimals in text, but for places whose cells prove another one, ``decimals``.
    """

    path: Path
    names: Sequence[str]
    chosen: Sequence[int]
    asked: bool
    content: pa.Table
    place: Place
    decimal: str = "."
    decimals: Mapping[int, str] = field(default_factory=dict)

    def table(self, remarks: Sequence[str] = ()) -> Table:
        """The columns that are features, and the target, as numbers. Raises DataError with the first cell
        that is none.
        """
        rows, (*others, target) = len(self.content), range(len(self.chosen))
        if not rows:
            raise DataError(f"{self.path} has no rows")
        x = np.empty((rows, len(others)), np.float32)
        said, names = list(remarks), list[str]()
        for column in others:
            if not self.asked and (reason := self.no_feature(column)):
                said += [f"{self.name(column)} {reason}"] * bool(reason != _EMPTY or self._named(column))
                continue
            values, remark = self._values(column)
            numbered = len(others) > 1 and is_number(self._named(column))
            if not self.asked and (what := numbering(values, numbered)):
                no_feature = numbered and what != REPEATS
                leave_out = "and is no feature" if no_feature else "(data.features leaves it out)"
                said.append(f"{self.name(column)} {what} {leave_out}")
                if no_feature:
                    continue
            said += [f"{self.name(column)}: {remark}"] * bool(remark)
            x[:, len(names)] = values
            names.append(self.title(column))
        y, remark = self._values(target)
        said += [f"{self.name(target)}: {remark}"] * bool(remark)
        if not names:
            raise DataError(f"{self.path} has no column but {self.name(target)}: nothing to learn from")
        x = x[:, : len(names)]
        self.refuse_totals(x, y)
        guessed = not self.asked and any(not name or is_number(name) for name in map(self._named, others))
        return Table(tuple(names), x, y, tuple(said), guessed, frozenset(map(self.sign, (*others, target))))

    def _named(self, column: int) -> str:
        return self.names[self.chosen[column]]

    def title(self, column: int) -> str:
        """Its name as it is in the file, or its place."""
        return self._named(column) or self.name(column)

    def name(self, column: int) -> str:
        return repr(self._named(column)) if self._named(column) else f"column {self.chosen[column] + 1}"

    def sign(self, column: int) -> str:
        """What stands before its decimals."""
        return self.decimals.get(self.chosen[column], self.decimal)

    def no_feature(self, column: int) -> str:
        """Why a column is none, as far as its name and its kind tell; empty where they do not."""
        content = self.content.column(column)
        if content.null_count == len(content):
            return _EMPTY
        if name := self._named(column):
            all_differ = len(content) >= _COUNTED and len(content.unique()) == len(content)
            names_rows = is_number(name) and str(content.type) == "string" and all_differ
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
        """All finite, also as float32, as which sources serve them; the remark says how text was read."""
        from pyarrow import types

        content, remark = self.content.column(column), ""
        if types.is_dictionary(content.type):
            content = content.cast(content.type.value_type)
        if types.is_string(content.type) or types.is_large_string(content.type):
            coded = content.fill_null("").dictionary_encode().unify_dictionaries()
            known, remark = numbers(coded.chunk(0).dictionary.to_pylist(), self.sign(column))
            values = np.array(known)[np.concatenate([chunk.indices.to_numpy() for chunk in coded.chunks])]
        elif types.is_temporal(content.type):
            values = np.full(len(content), np.nan)
        else:
            values = content.cast("float64", safe=False).to_numpy()
        with np.errstate(over="ignore"):
            odd = np.flatnonzero(~np.isfinite(values.astype(np.float32)))
        if len(odd):
            where, cell = self.place(int(odd[0]), self.chosen[column])
            raise DataError(
                f"{self.path}, {where}, column {self.name(column)}: got {cell!r}, expected a number; "
                f"{_ADVICE}"
            )
        return values, remark

    def refuse_totals(self, x: Array, y: Array) -> None:
        """A last row with the sums of those above it, which nothing but its numbers may tell."""
        if len(y) < _COUNTED:
            return
        sums = [*x[:-1].sum(0, dtype=np.float64), y[:-1].sum()]
        larger = (x[-1] > x[:-1].max(0)).sum() + (y[-1] > y[:-1].max())
        if larger > 1 and np.allclose([*x[-1], y[-1]], sums, rtol=1e-5):
            where, _ = self.place(len(y) - 1, self.chosen[0])
            raise DataError(f"{self.path}, {where} has the sums of the rows above: remove it")


def has_fractions(column: pa.ChunkedArray) -> bool:
    """Whether a column of numbers has any that is not whole; of text it is not known, and counts as such."""
    if str(column.type) != "double":
        return str(column.type) == "string"
    values = column.to_numpy()
    return bool((values[np.isfinite(values)] % 1 != 0).any())


def numbering(values: Array, named: bool) -> str:
    """What tells that the values may be numbers of rows or of patients, which measure nothing; empty where
    nothing does. ``named``: whether the column is called so.
    """
    steps = len(values) - 1
    if steps < _COUNTED - 1 or (values % 1).any():
        return ""
    if values[-1] - values[0] == steps and (np.diff(values) == 1).all():
        return "only counts the rows"
    return "" if not named else "numbers the rows" if len(np.unique(values)) == len(values) else REPEATS


def open_parquet(
    path: Path, target: str, features: Sequence[str], decimal: str | None = None, **_: object
) -> tuple[Columns, Sequence[str]]:
    """Columns by name, and what was assumed. ``decimal``: the mark before decimals in text."""
    from pyarrow import ArrowException, parquet

    try:
        present = parquet.read_schema(path).names
        names = as_named(present)
        chosen = choose(path, names, target, features)
        content = parquet.read_table(path, columns=[present[place] for place in chosen])
    except (ArrowException, OSError) as error:
        raise DataError(f"{path} cannot be read as Parquet ({error}): write it anew") from error

    def place(row: int, column: int) -> tuple[str, str]:
        return f"row {row + 1}", str(content.column(chosen.index(column))[row].as_py())

    return Columns(path, names, chosen, bool(features), content, place, decimal or "."), ()


def read_parquet(path: Path, target: str, features: Sequence[str], decimal: str | None = None) -> Table:
    """The same as numbers."""
    columns, remarks = open_parquet(path, target, features, decimal)
    return columns.table(remarks)
