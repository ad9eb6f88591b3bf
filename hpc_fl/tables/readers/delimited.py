"""Reader for delimited text (CSV, TSV and similar), as written by spreadsheets, R and pandas."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import DataError
from hpc_fl.tables.readers.cells import decimal_mark
from hpc_fl.tables.readers.identifiers import read_identifiers
from hpc_fl.tables.readers.layout import Row, TableLayout, detect_layout, is_blank_or_comment
from hpc_fl.tables.readers.limits import MAX_CELL_BYTES, require_cells
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.options import DEFAULTS, ReadOptions
from hpc_fl.tables.readers.selection import Selection, select
from hpc_fl.tables.readers.table import Columns, has_fractions
from hpc_fl.tables.readers.text import Extent, TextFile, read_table_text, single_spaced

if TYPE_CHECKING:
    import pyarrow as pa

_NUMERIC_CELL: Final = re.compile(r"\s*+[+-]?[\d.,]*+([eE][+-]?\d++)?\s*+")
_BLOCK_ROWS: Final = 256
"""The least number of rows in a parsed block. Every block costs some time and memory for each column."""
_MAX_BLOCK_CHARACTERS: Final = 1 << 28


def open_delimited(
    path: Path,
    target: str,
    features: Sequence[str],
    decimal: str | None = None,
    *,
    as_text: Collection[str] = (),
    blank_rows: bool = False,
    options: ReadOptions = DEFAULTS,
) -> tuple[Columns, Sequence[str]]:
    """Read the feature and target columns of a delimited file or workbook, without converting text cells.

    Args:
        path: The file.
        target: The target column. The first line that contains this name is the header.
        features: The feature columns. If empty, all other columns.
        decimal: The decimal mark. None infers it from the cells.
        as_text: The :func:`column_key` of each column to keep as text.
        blank_rows: Keep rows in which every cell is empty.
        options: The user's declarations about the table.

    Returns:
        The columns, and remarks on what was assumed to read them.
    """
    try:
        text = read_table_text(path, target, options)
        form = detect_layout(text, target, options)
        selection = select(path, form.names, target, features, options)
        text_columns = {place for place in selection.chosen if column_key(form.names[place]) in as_text}
        return _read(text, form, selection, decimal, text_columns, blank_rows, legacy=options.legacy)
    except UnicodeError as error:
        raise DataError(f"{path} has changed while it was read, and is not UTF-8 text; try again") from error
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror or error}") from error


def _read(
    text: TextFile,
    form: TableLayout,
    selection: Selection,
    decimal: str | None,
    text_columns: Collection[int],
    blank_rows: bool,
    *,
    legacy: bool,
) -> tuple[Columns, Sequence[str]]:
    """Read the selected columns of a file whose layout is known."""
    path = text.path
    chosen = selection.chosen
    nbytes, lines, _ = text.extent
    if not form.sample:
        raise DataError(f"{path} has no rows")
    # An upper bound on the rows: each takes a line, and at least one byte for each column.
    rows = min(lines - form.start, nbytes // len(form.names))
    require_cells(path, rows, len(chosen), nbytes * len(chosen) / len(form.names))

    # The first rows usually show the decimal mark. If they do not, and it matters, all rows are searched.
    proven: dict[int, str] = {}
    infer = partial(_infer_decimal, path, form, selection, proven=proven, legacy=legacy)
    mark, remarks = infer(form.sample, given=decimal)
    content = _parse(text, form, chosen, mark or ".", text_columns)
    if not mark and any(map(has_fractions, content.columns)):
        mark, remarks = infer(_data_rows(text, form))
        if mark == ",":
            content = _parse(text, form, chosen, mark, text_columns)
    # Fewer rows than lines may mean that an open quote has swallowed some.
    if text.quotes and form.start + len(content) < lines:
        remarks += _swallowed_rows(text, form)

    kept = None if blank_rows else _filled_rows(text, form, chosen, content)
    ids = None
    if (column := selection.id) is not None:
        cells = _parse(text, form, chosen=[column], decimal=".", text_columns=[column]).column(0)
        if kept is not None:
            cells = cells.filter(kept)
        rounded = column in text.rounded
        ids = read_identifiers(path, form.names[column], cells, selection.id_codes[column], rounded=rounded)

    def place(row: int, column: int) -> tuple[str, str]:
        """Return where a cell is and its text, for an error message. This reads the file again."""
        line, cells = next(islice(_data_rows(text, form), row, None), (lines, []))
        return f"line {line}", "".join(cells[column : column + 1])

    if kept is not None:
        content = content.filter(kept)
    columns = Columns(
        path, form.names, selection, content, place, mark or ".", proven, ids, text.rounded, legacy
    )
    return columns, [*filter(None, [text.remark]), *form.remarks, *remarks, *selection.remarks]


def _infer_decimal(
    path: Path,
    form: TableLayout,
    selection: Selection,
    rows: Iterable[Row],
    *,
    proven: dict[int, str],
    legacy: bool,
    given: str | None = None,
) -> tuple[str, list[str]]:
    """Return the decimal mark (``given``, inferred, or "" if no cell has one) and remarks about it.

    Each column whose cells are unambiguous has its mark stored in ``proven``. Raise DataError if the mark
    could also be a thousands separator.
    """
    ambiguous: dict[int, tuple[int, str]] = {}  # The first (line, cell) such as 1.234 of each column.
    for line, row in rows:
        for column in selection.chosen:
            if column in proven or column >= len(row):
                continue
            sign, unambiguous = decimal_mark(row[column], legacy=legacy)
            if not sign or selection.codes[column].match(row[column], sign):
                continue
            if unambiguous:
                proven[column] = sign
            else:
                ambiguous.setdefault(column, (line, row[column]))
    if given:
        return given, []

    signs = set(proven.values())
    mark = next(iter(proven.values()), "")
    unclear = [example for column, example in ambiguous.items() if column not in proven]
    # Ambiguous columns follow the others if these agree. Otherwise only a point in a comma-separated file is
    # safe to take for a decimal mark.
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
    remarks: list[str] = []
    if "," in signs or mark == ",":
        remarks.append("decimal commas in some columns" if len(signs) > 1 else "decimal commas")
    return mark, remarks + guessed[:1]


class _Utf8Stream:
    """A binary file object for pyarrow that re-encodes the rest of a text file as UTF-8."""

    closed = False

    def __init__(self, file: TextIO, mark: str) -> None:
        self._file = file
        self._aligned = mark == " "

    def read(self, size: int) -> bytes:
        characters = size // 4  # Each takes up to four bytes.
        if self._aligned:
            return "".join(map(single_spaced, self._file.readlines(characters // 2))).encode()
        return self._file.read(characters).encode()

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
                csv.ReadOptions(
                    column_names=[*map(str, range(len(form.names)))], block_size=_block_size(text.extent)
                ),
                csv.ParseOptions(
                    delimiter=form.mark,
                    newlines_in_values=text.quotes,
                    # pyarrow calls this for a row with another number of cells.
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


def _block_size(extent: Extent) -> int:
    """Return a block size in bytes that holds the longest row, and many rows of a wide table."""
    rows = _BLOCK_ROWS * extent.nbytes // max(1, extent.lines)
    longest = 2 * (extent.longest + MAX_CELL_BYTES)  # A cell may span several lines.
    # _Utf8Stream reads one character for every four bytes that pyarrow asks for.
    return 4 * min(max(rows, longest), _MAX_BLOCK_CHARACTERS)


def _filled_rows(
    text: TextFile, form: TableLayout, chosen: Sequence[int], content: pa.Table
) -> NDArray[np.bool_] | None:
    """Return a mask of the rows that are not empty in every column of the file, or None if none is empty."""

    def blank(table: pa.Table) -> Any:
        return np.logical_and.reduce([column.is_null().to_numpy() for column in table.columns])

    if not all(column.null_count for column in content.columns):
        return None
    empty = blank(content)
    # A row that is empty in the chosen columns may have cells in the others.
    others = sorted({*range(len(form.names))} - {*chosen})
    if others and empty.any():
        require_cells(text.path, len(content), len(form.names))
        empty &= blank(_parse(text, form, others, "."))
    return ~empty if empty.any() else None


def _swallowed_rows(text: TextFile, form: TableLayout) -> list[str]:
    """Return a warning if a quoted cell contains what looks like whole rows, as after a stray quote."""
    delimiters = len(form.names) - 1
    for line, row in _data_rows(text, form):
        inner = (part for cell in row if "\n" in cell for part in cell.split("\n")[1:])
        if delimiters and any(part.count(form.mark) == delimiters for part in inner):
            return [f"warning: a cell in line {line} contains what looks like rows: is a quote not closed?"]
    return []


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
