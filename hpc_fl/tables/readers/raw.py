"""Typed table columns before preprocessing: numbers, dates and text, with missing values."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from hpc_fl.tables.readers.names import column_key

Kind = Literal["number", "date", "text"]
DateOrder = Literal["ymd", "dmy", "mdy", ""]
"""The order of year, month and day in a column's dates, or "" if it is unknown."""


@dataclass(frozen=True)
class RawColumn:
    """One typed column before preprocessing.

    Attributes:
        name: The column's name.
        kind: Whether it holds numbers, dates or text.
        values: Shape (n,). Numbers, or dates as days since 1970, with NaN if missing. For text, indices into
            ``words``, with -1 if missing.
        words: The distinct values of a text column.
        order: The order in which its dates were written.
        remark: What was assumed to parse it.
        warning: What may have been misread, as the rest of a sentence that begins with the column's name.
        numbers: The same cells as numbers, if they are text only to keep bands such as "<65" and ">=65"
            apart. A regression, or another table with measurements in this column, needs that reading.
    """

    name: str
    kind: Kind
    values: NDArray[np.float64]
    words: tuple[str, ...] = ()
    order: DateOrder = ""
    remark: str = ""
    warning: str = ""
    numbers: RawColumn | None = None

    @property
    def gaps(self) -> NDArray[np.bool_]:
        """A boolean mask of the missing values."""
        return self.values < 0 if self.kind == "text" else np.isnan(self.values)

    def as_text(self) -> RawColumn:
        """Return the column as categorical text, in which the number 3.0 becomes "3"."""
        if self.kind == "text":
            return self
        distinct, codes = np.unique(self.values[~self.gaps], return_inverse=True)
        values = np.full(len(self.values), -1.0)
        values[~self.gaps] = codes
        return RawColumn(self.name, "text", values, tuple(f"{value:.15g}" for value in distinct))

    def rows(self, kept: NDArray[Any]) -> RawColumn:
        """Return a column with only the rows that the indices or mask ``kept`` select."""
        return replace(self, values=self.values[kept], numbers=self.numbers and self.numbers.rows(kept))


@dataclass(frozen=True)
class RawTable:
    """A table of typed columns before preprocessing.

    Attributes:
        features: The feature columns.
        target: The first target column.
        remarks: What was assumed to read the file.
        again: Reads the file again, with the named columns as text.
        names: The names of all columns in the file.
        more: Any further target columns.
        ids: The column that :attr:`ReadOptions.id_column` names, verbatim.
    """

    features: tuple[RawColumn, ...]
    target: RawColumn
    remarks: tuple[str, ...] = ()
    again: Callable[[Collection[str]], RawTable] | None = field(default=None, compare=False)
    names: tuple[str, ...] = ()
    more: tuple[RawColumn, ...] = ()
    ids: RawColumn | None = None

    @property
    def targets(self) -> tuple[RawColumn, ...]:
        """All target columns."""
        return self.target, *self.more

    @property
    def target_names(self) -> list[str]:
        """The names of all target columns."""
        return [target.name for target in self.targets]

    @property
    def unlabelled(self) -> NDArray[np.bool_]:
        """A boolean mask of the rows in which any target is missing."""
        any_missing: NDArray[np.bool_] = np.any([target.gaps for target in self.targets], 0)
        return any_missing

    def with_numbers(self, names: Collection[str]) -> RawTable:
        """Return the table with the named columns' :attr:`RawColumn.numbers`, also when it is read again."""
        keys = {*map(column_key, names)}
        again = self.again

        def read(column: RawColumn) -> RawColumn:
            return column.numbers if column.numbers and column_key(column.name) in keys else column

        changed = [read(column) for column in (*self.features, *self.targets) if read(column) is not column]
        new_remarks = [f"{column.name!r}: {column.remark}" for column in changed if column.remark]
        return replace(
            self,
            features=tuple(map(read, self.features)),
            target=read(self.target),
            more=tuple(map(read, self.more)),
            remarks=(*self.remarks, *new_remarks),
            again=None if again is None else lambda as_text: again(as_text).with_numbers(names),
        )


@dataclass(frozen=True)
class KnownType:
    """A column's type and date order, given to the reader so that it does not infer them.

    Text that is ``verbatim`` keeps its letter case, inner blanks and accents, as identifiers must.
    """

    kind: Kind
    order: DateOrder = ""
    verbatim: bool = False
