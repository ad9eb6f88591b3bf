"""Reader for delimited text (CSV, TSV and similar), as written by spreadsheets, R and pandas."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

import numpy as np

from hpc_fl.data.tables.cells import decimal_mark
from hpc_fl.data.tables.layout import Row, TableLayout, detect_layout, is_blank_or_comment
from hpc_fl.data.tables.names import normalise_name, select_columns
from hpc_fl.data.tables.table import Columns, Table, has_fractions
from hpc_fl.data.tables.text import TextFile, read_text, single_spaced
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    import pyarrow as pa

_BLOCK: Final = 4 << 20
_NUMERIC_CELL: Final = re.compile(r"\s*[+-]?[\d.,]*([eE][+-]?\d+)?\s*")


def read_delimited(path: Path, target: str, features: Sequence[str], decimal: str | None = None) -> Table:
    """Read a delimited file or workbook as a numeric table. See :func:`open_delimited` for the arguments."""
    columns, remarks = open_delimited(path, target, features, decimal)
    return columns.table(remarks)


def open_delimited(
    path: Path,
    target: str,
    features: Sequence[str],
    decimal: str | None = None,
    *,
    as_text: Collection[str] = (),
    blank_rows: bool = False,
) -> tuple[Columns, Sequence[str]]:
    """Read the feature and target columns of a delimited file or workbook, without converting text cells.

    Args:
        path: The file.
        target: The target column. The first line that contains this name is the header.
        features: The feature columns. If empty, all other columns.
        decimal: The decimal mark. None infers it from the cells.
        as_text: Normalised names of the columns to keep as text.
        blank_rows: Keep rows in which every cell is empty.

    Returns:
        The columns, and remarks on what was assumed to read them.
    """
    text = read_text(path, target)
    form = detect_layout(text, target)
    chosen = select_columns(path, form.names, target, features)
    if not form.sample:
        raise DataError(f"{path} has no rows")
    proven: dict[int, str] = {}
    mark, remarks = _infer_decimal(path, form, chosen, form.sample, proven, decimal)
    text_columns = frozenset(place for place in chosen if normalise_name(form.names[place]) in as_text)
    content = _parse(text, form, chosen, mark or ".", text_columns)
    if not mark and any(map(has_fractions, content.columns)):
        mark, remarks = _infer_decimal(path, form, chosen, _data_rows(text, form), proven)
        content = _parse(text, form, chosen, mark, text_columns) if mark == "," else content
    if not blank_rows:
        content = _without_blank_rows(text, form, chosen, content)

    def place(row: int, column: int) -> tuple[str, str]:
        line, cells = next(islice(_data_rows(text, form), row, None))
        return f"line {line}", cells[column]

    remarks = [*filter(None, [text.remark]), *form.remarks, *remarks]
    return Columns(path, form.names, chosen, bool(features), content, place, mark or ".", proven), remarks


def _infer_decimal(
    path: Path,
    form: TableLayout,
    chosen: Sequence[int],
    rows: Iterable[Row],
    proven: dict[int, str],
    given: str | None = None,
) -> tuple[str, list[str]]:
    """Return the decimal mark (``given``, inferred, or "" if no cell has one) and remarks about it.

    Each column whose cells are unambiguous has its mark stored in ``proven``. Raise DataError if the mark
    could also be a thousands separator.
    """
    ambiguous: dict[int, tuple[int, str]] = {}
    for line, row in rows:
        for column in chosen:
            sign, unambiguous = decimal_mark(row[column] if column < len(row) else "")
            if unambiguous:
                proven.setdefault(column, sign)
            elif sign:
                ambiguous.setdefault(column, (line, row[column]))
    if given:
        return given, []
    signs = set(proven.values())
    mark = next(iter(proven.values()), "")
    unclear = [found for column, found in ambiguous.items() if column not in proven]
    if unclear and len(signs) != 1:
        line, cell = unclear[0]
        if form.mark != "," or "," in cell:
            raise DataError(
                f"{path}, line {line}: {cell} may have decimals or be a number of thousands; say which sign "
                "stands before decimals: data.decimal='.' or data.decimal=','"
            )
        mark = "."
    guessed = [
        f"{cell} with {mark!r} before decimals (data.decimal)"
        if mark in cell
        else f"{cell} in thousands (data.decimal)"
        for _, cell in unclear
    ]
    commas = "decimal commas" + " in some columns" * (len(signs) > 1)
    return mark, [commas] * ("," in signs or mark == ",") + guessed[:1]


class _Utf8Stream:
    """A binary file object for pyarrow that re-encodes the rest of a text file as UTF-8."""

    closed = False

    def __init__(self, file: TextIO, mark: str) -> None:
        self._file, self._aligned = file, mark == " "

    def read(self, size: int = _BLOCK) -> bytes:
        if self._aligned:
            return "".join(map(single_spaced, self._file.readlines(size // 4))).encode()
        return self._file.read(size // 4).encode()

    def readable(self) -> bool:
        return True

    def close(self) -> None:
        self._file.close()


def _parse(
    text: TextFile,
    form: TableLayout,
    chosen: Sequence[int],
    decimal: str,
    text_columns: Collection[int] = (),
    *,
    assume_numeric: bool = True,
) -> pa.Table:
    """Parse the ``chosen`` columns with pyarrow, with null for empty cells.

    Columns of numbers become numeric, except ``text_columns``. With ``assume_numeric``, a column whose first
    cells are numbers is parsed as float64 directly, which halves the memory; on failure the file is parsed
    again.
    """
    import pyarrow as pa
    from pyarrow import csv

    numeric_columns = (
        column
        for column in chosen
        if assume_numeric
        and column not in text_columns
        and all(_NUMERIC_CELL.fullmatch(row[column]) for _, row in form.sample if len(row) > column)
    )
    with text.open() as file:
        for _ in range(form.start):
            file.readline()
        try:
            return csv.read_csv(
                _Utf8Stream(file, form.mark),
                csv.ReadOptions(column_names=[*map(str, range(len(form.names)))], block_size=_BLOCK),
                csv.ParseOptions(
                    delimiter=form.mark,
                    newlines_in_values=text.quotes,
                    invalid_row_handler=lambda row: (
                        "skip" if is_blank_or_comment(row.text.split(form.mark), 0) else "error"
                    ),
                ),
                csv.ConvertOptions(
                    include_columns=[*map(str, chosen)],
                    column_types={str(column): pa.float64() for column in numeric_columns}
                    | {str(column): pa.string() for column in text_columns},
                    null_values=[""],
                    strings_can_be_null=True,
                    true_values=["true", "True", "TRUE"],
                    false_values=["false", "False", "FALSE"],
                    decimal_point=decimal,
                ),
            )
        except pa.ArrowInvalid as error:
            if not assume_numeric:
                why = _describe_ragged_row(text, form) or f"{text.path} cannot be read as a table: {error}"
                raise DataError(why) from error
    return _parse(text, form, chosen, decimal, text_columns, assume_numeric=False)


def _without_blank_rows(
    text: TextFile, form: TableLayout, chosen: Sequence[int], content: pa.Table
) -> pa.Table:
    """Drop the rows that are empty in every column of the file, not only in the ``chosen`` columns."""

    def blank(table: pa.Table) -> Any:
        return np.logical_and.reduce([column.is_null().to_numpy() for column in table.columns])

    if not all(column.null_count for column in content.columns):
        return content
    empty = blank(content)
    others = [place for place in range(len(form.names)) if place not in chosen]
    if others and empty.any():
        empty &= blank(_parse(text, form, others, "."))
    return content.filter(~empty)


def _data_rows(text: TextFile, form: TableLayout) -> Iterator[Row]:
    """Yield (line number, cells) for each data row, skipping the header, comments and blank rows."""
    rows = text.rows(form.mark)
    width = len(form.names)
    return ((line, row) for line, row in rows if line > form.start and not is_blank_or_comment(row, width))


def _describe_ragged_row(text: TextFile, form: TableLayout) -> str:
    """Describe the first row whose length differs from the header's, or return "" if there is none."""
    names = len(form.names)
    for line, row in _data_rows(text, form):
        if len(row) == names:
            continue
        where = f"{text.path}, line {line}"
        if len(row) < names:
            missing = form.names[len(row)]
            return (
                f"{where}, column {missing!r}: got '', expected a number; the row has {len(row)} cells, and "
                f"there are {names} names: is it cut off, or a note?"
            )
        why = (
            "decimal commas without quotes, or row names without a name above them? Save the table with "
            "semicolons between its cells"
            if form.mark == ","
            else "put text that contains what separates cells into quotes"
        )
        return f"{where} has {len(row)} cells, and there are {names} names: {why}"
    return ""
