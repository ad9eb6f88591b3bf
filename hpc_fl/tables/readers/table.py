"""Conversion of a file's columns to a numeric table, with errors that name the row and the column."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from hpc_fl.data.source import Array
from hpc_fl.errors import DataError
from hpc_fl.tables.readers.arrow_text import distinct_text, is_text
from hpc_fl.tables.readers.cells import parse_numbers
from hpc_fl.tables.readers.currency import Amounts, strip_currencies
from hpc_fl.tables.readers.limits import MAX_CELL_BYTES
from hpc_fl.tables.readers.names import is_id_name
from hpc_fl.tables.readers.raw import RawColumn
from hpc_fl.tables.readers.selection import Selection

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
_QUOTED: Final = 80
"""The number of a cell's characters that an error message quotes."""
_MAX_NOTES: Final = 50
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
        ids: The column that :attr:`ReadOptions.id_column` names, verbatim.
        unrounded: The features in float64, if ``x`` has rounded them.
    """

    columns: tuple[str, ...]
    x: Array
    y: Array
    remarks: tuple[str, ...] = ()
    guessed_features: bool = False
    decimals: frozenset[str] = frozenset()
    ids: RawColumn | None = None
    unrounded: Array | None = None


@dataclass(frozen=True)
class Columns:
    """The selected columns of a file as an Arrow table. Methods take indices into ``content``.

    Attributes:
        path: The file.
        names: The names of all columns in the file, empty for unnamed ones.
        selection: The file's columns that ``content`` holds.
        content: The cells.
        place: Locates a cell for error messages.
        decimal: The default decimal mark of text cells.
        decimals: The decimal mark of each file column whose cells determine it.
        ids: The column of identifiers, if one was asked for.
        rounded: The file columns in which a workbook has rounded long numbers.
        legacy: See :class:`ReadOptions`.
    """

    path: Path
    names: Sequence[str]
    selection: Selection
    content: pa.Table
    place: CellLocator
    decimal: str = "."
    decimals: Mapping[int, str] = field(default_factory=dict)
    ids: RawColumn | None = None
    rounded: frozenset[int] = frozenset()
    legacy: bool = False

    def __post_init__(self) -> None:
        if not len(self.content):
            raise DataError(f"{self.path} has no rows")

    @property
    def chosen(self) -> Sequence[int]:
        """The file's column index for each column of ``content``. The target is last."""
        return self.selection.chosen

    @property
    def asked(self) -> bool:
        """Whether the user named the features."""
        return self.selection.asked

    def cells(self, column: int) -> pa.ChunkedArray:
        """Return a column with null for its declared missing values. Raise DataError for an overlong cell."""
        from pyarrow import compute

        content = self.content.column(column)
        if is_text(content) and content.nbytes > MAX_CELL_BYTES:
            lengths = compute.binary_length(content).fill_null(0).to_numpy()
            if lengths.max() > MAX_CELL_BYTES:
                where, _ = self.place(int(lengths.argmax()), self.chosen[column])
                raise DataError(
                    f"{self.path}, {where}, column {self.name(column)}: the cell has {lengths.max():,} "
                    f"bytes, and the limit is {MAX_CELL_BYTES:,}: close its quote, or leave the column out "
                    "by data.exclude"
                )
        return self.selection.codes[self.chosen[column]].blank(content, self.sign(column))

    def table(self, remarks: Sequence[str] = ()) -> Table:
        """Convert features and target to numbers, dropping row names and ids unless requested.

        Raises:
            DataError: If a cell is not a finite number, there is no row or feature, or the last row holds
                totals.
        """
        rows = len(self.content)
        *others, target = range(len(self.chosen))
        cells = np.empty((rows, len(others)), np.float64)
        notes = list(remarks)
        names = list[str]()
        for column in others:
            if not self.asked and (reason := self.no_feature(column)):
                if reason != _EMPTY or self._header_name(column):
                    notes.append(f"{self.name(column)} {reason}")
                continue
            values, remarks = self._values(column)

            # A column that looks like row numbers gets a note. It is dropped only if its name agrees, no
            # value repeats, and it is not the only feature.
            numbered = len(others) > 1 and is_id_name(self._header_name(column))
            if not self.asked and (id_evidence := describe_id_values(values, numbered)):
                no_feature = numbered and id_evidence != REPEATS
                leave_out = "and is no feature" if no_feature else "(data.features leaves it out)"
                notes.append(f"{self.name(column)} {id_evidence} {leave_out}")
                if no_feature:
                    continue
            notes += remarks
            cells[:, len(names)] = values
            names.append(self.title(column))

        y, remarks = self._values(target)
        notes += remarks
        if not names:
            raise DataError(f"{self.path} has no column but {self.name(target)}: nothing to learn from")
        cells = cells[:, : len(names)]
        x = cells.astype(np.float32)
        self.refuse_totals([*x.T, y])

        # For these columns the cells have decided whether they are features, which matters for privacy.
        guessed = not self.asked and any(
            not name or is_id_name(name) for name in map(self._header_name, others)
        )
        marks = frozenset(map(self.sign, (*others, target)))
        return Table(tuple(names), x, y, abridged(notes), guessed, marks, self.ids, cells)

    def _header_name(self, column: int) -> str:
        return self.names[self.chosen[column]]

    def title(self, column: int) -> str:
        """Return a column's name, or "column N" if it has none."""
        return self._header_name(column) or self.name(column)

    def name(self, column: int) -> str:
        """Return a column's quoted name for messages, or "column N" if it has none."""
        header_name = self._header_name(column)
        return repr(header_name) if header_name else f"column {self.chosen[column] + 1}"

    def notes(self, column: int, remark: str, warning: str) -> list[str]:
        """Return the lines for a remark and a warning about a column, each of which may be empty."""
        name = self.name(column)
        lines: list[str] = []
        if remark:
            lines.append(f"{name}: {remark}")
        if warning:
            lines.append(f"warning: {name} {warning}")
        return lines

    def sign(self, column: int) -> str:
        """Return a column's decimal mark."""
        return self.decimals.get(self.chosen[column], self.decimal)

    def no_feature(self, column: int) -> str:
        """Return why a column is not a feature (empty, row names or text ids), or "" if it is one."""
        content = self.content.column(column)
        if content.null_count == len(content):
            return _EMPTY
        if name := self._header_name(column):
            names_rows = is_text(content) and is_id_name(name) and len(content) >= _MIN_ROWS
            names_rows = names_rows and len(content.unique()) == len(content)
            return "has another text in each row and is no feature" if names_rows else ""

        # A column without a name holds the rows' names, unless it has fractional numbers.
        if is_text(content):
            first = content[0].as_py() or ""
            last = content[-1].as_py() or ""
            if first.isdigit() and not last.isdigit():
                where, _ = self.place(len(content) - 1, self.chosen[column])
                raise DataError(f"{self.path}, {where} is called {last!r}, others are numbered: a total?")
        elif has_fractions(content):
            return ""
        return "has no name and is taken for the rows' names, no feature"

    def _values(self, column: int) -> tuple[Array, list[str]]:
        """Return a column as numbers, and notes on it. Raise DataError unless all are finite as float32."""
        from pyarrow import types

        content = self.cells(column)
        notes = []
        if is_text(content):
            words, places = distinct_text(content)
            amounts = Amounts(words) if self.legacy else strip_currencies(words)
            parsed, remark = parse_numbers(amounts.words, self.sign(column))
            values = np.array(parsed)[places]
            notes = self.notes(column, remark or amounts.remark, amounts.warning)
        elif types.is_temporal(content.type):
            values = np.full(len(content), np.nan)  # Dates are no numbers, and are reported below.
        else:
            values = content.cast("float64", safe=False).to_numpy()
        with np.errstate(over="ignore"):
            invalid = np.flatnonzero(~np.isfinite(values.astype(np.float32)))
        if len(invalid):
            where, cell = self.place(int(invalid[0]), self.chosen[column])
            raise DataError(
                f"{self.path}, {where}, column {self.name(column)}: got {cell[:_QUOTED]!r}, "
                f"expected a number; {_ADVICE}"
            )
        return values, notes

    def refuse_totals(self, columns: Sequence[Array]) -> None:
        """Raise DataError if the last row of numeric ``columns`` holds the sums of the rows above it."""
        if len(self.content) < _MIN_ROWS:
            return
        # Every column must add up. As zeros do so by chance, two sums must also exceed all their terms.
        larger = 0
        for column in map(np.nan_to_num, columns):
            with np.errstate(over="ignore", invalid="ignore"):
                if not np.isclose(column[-1], column[:-1].sum(dtype=np.float64), rtol=1e-5):
                    return
            larger += int(column[-1] > column[:-1].max())
        if larger > 1:
            where, _ = self.place(len(self.content) - 1, self.chosen[0])
            raise DataError(f"{self.path}, {where} has the sums of the rows above: remove it")


def abridged(notes: Sequence[str]) -> tuple[str, ...]:
    """Return the first warnings and the first other notes on a wide table, and the number of the rest."""
    if len(notes) <= _MAX_NOTES:
        return tuple(notes)
    kept = []
    for prefix in ("", "warning: "):
        lines = [note for note in notes if note.startswith("warning: ") == bool(prefix)]
        rest = len(lines) - _MAX_NOTES
        kept += lines[:_MAX_NOTES]
        if rest > 0:
            kept.append(f"{prefix}and likewise for {rest:,} more columns")
    return tuple(kept)


def has_fractions(column: pa.ChunkedArray) -> bool:
    """Return whether a column may contain non-integers. A text column always may."""
    if str(column.type) != "double":
        return is_text(column)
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
    if not named:
        return ""
    return "numbers the rows" if len(np.unique(values)) == len(values) else REPEATS
