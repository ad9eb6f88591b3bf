"""Detection of a text table's layout: its delimiter, its header and its first data row."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Final

from hpc_fl.errors import DataError, few
from hpc_fl.tables.readers.header import is_data, is_header, lacks_numbers_only
from hpc_fl.tables.readers.limits import require_width
from hpc_fl.tables.readers.missing import codes_by_column
from hpc_fl.tables.readers.names import column_key, display_names
from hpc_fl.tables.readers.options import DEFAULTS, ReadOptions
from hpc_fl.tables.readers.text import TextFile

_DELIMITERS: Final = {";": "semicolons", "\t": "tabs", "|": "bars", ",": "commas", " ": "blanks"}
_DECLARED: Final = re.compile(r'"?sep=(.)"?\W*')
"""Excel's optional first line ``sep=;``, which declares the delimiter."""
_SAMPLE_CHARACTERS: Final = 1 << 18
"""The number of characters examined to detect the layout. At least ``_MIN_LINES`` lines are examined."""
_MIN_LINES: Final = 10
_BLANK: Final = " \t\"'\x1a"
Row = tuple[int, list[str]]
"""A row's line number, from 1, and its cells."""


@dataclass(frozen=True)
class TableLayout:
    """The layout of a delimited file.

    Attributes:
        mark: The delimiter.
        names: Each column's name, empty if it has none.
        start: The number of lines before the first data row.
        sample: The first data rows, as (line number, cells).
        remarks: What was assumed about the layout.
    """

    mark: str
    names: tuple[str, ...]
    start: int
    sample: Sequence[Row]
    remarks: tuple[str, ...]


def is_blank(row: Sequence[str]) -> bool:
    """Return whether all cells contain only whitespace, quotes or the DOS end-of-file character."""
    return not any(cell.strip(_BLANK) for cell in row)


def is_blank_or_comment(row: Sequence[str], width: int) -> bool:
    """Return whether a row is empty or a comment, and so is not data of a table with ``width`` columns."""
    return not any(row) or (len(row) != width and (is_blank(row) or row[0].startswith("#")))


def detect_layout(text: TextFile, target: str, options: ReadOptions = DEFAULTS) -> TableLayout:
    """Detect the delimiter, the header and the first data row of a text table.

    The header is the first line that contains ``target``, or else the first line that is as wide as the
    table. A file has no header if ``options`` name its columns.
    """
    with text.open() as file:
        beginning = file.read(_SAMPLE_CHARACTERS)
    declared = _DECLARED.fullmatch(beginning.partition("\n")[0])
    lines = max(_MIN_LINES, beginning.count("\n"))
    mark = declared[1] if declared else _detect_delimiter(text, lines)
    rows = _sample(text, mark, lines)
    if declared:
        rows = rows[1:]
    if not rows:
        raise DataError(f"{text.path} has no rows")
    separated = (f"separated by {_DELIMITERS.get(mark, repr(mark))}",) if mark != "," else ()
    if options.columns and (headerless := _without_header(text, rows, options)):
        names, body = headerless
        return TableLayout(mark, names, body[0][0] - 1, body, separated)

    top = _header_index(rows, target)
    line, header = rows[top]
    below = rows[top + 1 :]
    if not options.legacy and is_data(header, [row for _, row in below], target):
        raise DataError(
            f"{text.path} seems to have no header, since {target!r} is a value in line {line} and below: "
            "name its columns in data.columns"
        )

    # A row without numbers between the header and the numbers holds units.
    has_units = len(below) > 1 and not _has_numbers(below[0][1]) and _has_numbers(below[1][1])
    has_units = has_units and (options.legacy or not lacks_numbers_only(below[0][1], below[1][1]))
    body = below[1:] if has_units else below

    remarks: list[str] = [*separated]
    if top:
        remarks.append(f"names in line {line}")
    if has_units:
        remarks.append(f"line {below[0][0]} left out, which has no numbers")
    start = body[0][0] - 1 if body else 0
    names = display_names(_column_names(text, mark, header, body), legacy=options.legacy)
    return TableLayout(mark, names, start, body, tuple(remarks))


def _sample(text: TextFile, mark: str, lines: int) -> list[Row]:
    """Return the rows in the first ``lines`` lines that are not blank. Raise DataError if one is too wide."""
    rows = []
    for line, row in text.rows(mark, lines):
        require_width(f"{text.path}, line {line}", len(row))
        if not is_blank(row):
            rows.append((line, row))
    return rows


def _without_header(
    text: TextFile, rows: Sequence[Row], options: ReadOptions
) -> tuple[tuple[str, ...], Sequence[Row]] | None:
    """Return the declared names and the data rows, or None if the file has a header and may have one."""
    names = display_names(options.columns)
    body = [(line, row) for line, row in rows if not is_blank_or_comment(row, len(names))] or rows
    line, first = body[0]
    below = [row for _, row in body[1:]]
    width = Counter(len(row) for _, row in body).most_common(1)[0][0]
    has_header = is_header(first, below, names, codes_by_column(text.path, names, options))
    # Cells beyond the declared names must be empty, as after a trailing delimiter.
    fits = width >= len(names) and all(is_blank(row[len(names) :]) for _, row in body if len(row) == width)
    if fits and not has_header:
        return (*names, *[""] * (width - len(names))), body
    if options.header == "optional":
        return None
    if has_header:
        raise DataError(
            f"data.columns is for files without a header, and line {line} of {text.path} is a header "
            f"({few(first)}): remove data.columns, or remove that line"
        )
    raise DataError(
        f"data.columns has {len(names)} names, and the rows of {text.path} have {width} cells: name every "
        "column, in the file's order"
    )


def _detect_delimiter(text: TextFile, lines: int) -> str:
    """Return the delimiter that gives the most rows an equal width, preferring more columns in a tie."""

    def regular(mark: str) -> tuple[int, int]:
        """Return (number of rows, width) for the most common width under this delimiter."""
        widths = Counter(len(row) for _, row in text.rows(mark, lines) if len(row) > 1)
        return max(((rows, width) for width, rows in widths.items()), default=(0, 0))

    return max(_DELIMITERS, key=regular)


def _header_index(rows: Sequence[Row], target: str) -> int:
    """Return the index of the header: the first row that contains ``target``, or else the first full row."""
    key = column_key(target)
    for place, (_, row) in enumerate(rows):
        if len(row) > 1 and key in map(column_key, row):
            return place
    filled = [sum(map(bool, row)) for _, row in rows]
    widest = max(filled)
    return next(place for place, cells in enumerate(filled) if cells >= widest - 1)  # One name may be empty.


def _has_numbers(row: Sequence[str]) -> bool:
    """Return whether any cell begins with a digit, possibly after a sign or a decimal mark."""
    return any(cell.strip(_BLANK)[:2].lstrip("+-.,")[:1].isdigit() for cell in row)


def _column_names(text: TextFile, mark: str, header: list[str], body: Sequence[Row]) -> list[str]:
    """Return one name per column, allowing for trailing empty cells and R's unnamed row names."""
    if header[0].strip() == "#" and len(header) > 1:  # np.savetxt makes a comment of the names
        header = header[1:]
    width = Counter(len(row) for _, row in body).most_common(1)[0][0] if body else len(header)
    header = [*header]
    while len(header) > width and not header[-1].strip():
        header.pop()
    more = width - len(header)
    if more > 0 and all(is_blank(row[len(header) :]) for _, row in body):
        header = header + [""] * more
    elif more == 1 and _has_row_names(text, mark, body):
        header = ["", *header]
    return [header[0].lstrip("# "), *header[1:]]


def _has_row_names(text: TextFile, mark: str, body: Sequence[Row]) -> bool:
    """Return whether the extra first column holds R's row names, rather than arising from decimal commas.

    In a comma-separated file, the first cells must be quoted, and either count the rows or be followed by
    cells with decimal points.
    """
    if mark != ",":
        return True
    lines = [line for line, _ in body]
    numbered = [row[0] for _, row in body]
    with text.open() as file:
        written = list(islice(file, lines[-1]))
    quoted = all(written[line - 1].startswith('"') for line in lines)
    counted = all(cell.isdecimal() and len(cell) < 20 for cell in numbered) and all(
        int(b) - int(a) == 1 for a, b in pairwise(numbered)
    )
    return quoted and (counted or any("." in cell for _, row in body for cell in row[1:]))
