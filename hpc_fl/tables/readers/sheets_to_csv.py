"""A program that converts a workbook's sheets to CSV text, under limits on memory and processor time.

It runs in a process of its own, because the Excel library aborts its process when an allocation fails. To
start quickly, it imports nothing from this package. It prints one JSON object per line: ``reading`` before
each sheet, and then ``sheets`` or ``error``.

Usage: python sheets_to_csv.py PATH BYTES SECONDS CELLS FILL_MERGED
"""

import csv
import io
import json
import resource
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final
from xml.etree import ElementTree
from zipfile import BadZipFile, ZipFile

_EXACT_BELOW: Final = 1e15
"""Excel keeps 15 digits of a number."""
_ODS: Final = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"

Range = tuple[tuple[int, int], tuple[int, int]]
"""The (row, column) of the first and the last cell of a merged range."""


def _as_text(cell: object) -> object:
    """Convert a whole float to int, so that "69.0" is not taken as evidence for a decimal point."""
    if isinstance(cell, float):
        return int(cell) if cell.is_integer() else cell
    return cell.replace("\r", "\n") if isinstance(cell, str) else cell


def _fill_merged(rows: list[list[Any]], ranges: Iterable[Range]) -> None:
    """Give the cells of each range the value of its first cell, which is the only one that a workbook stores.

    A range spreads over its columns only among numbers: a title, a note or a heading is not a value of each.
    """
    width = len(rows[0])
    for (top, left), (bottom, right) in ranges:
        if top >= len(rows) or left >= width:
            continue
        value = rows[top][left]
        others = rows[top][:left] + rows[top][right + 1 :]
        among_numbers = any(type(cell) in (int, float) for cell in others)
        columns = range(left, min(right + 1, width)) if among_numbers else [left]
        for row in rows[top : bottom + 1]:
            # A range that is alone in a row does not make a sample of that row.
            if row.count("") < width:
                for column in columns:
                    row[column] = value


def _merged_ranges(sheet: Any, path: str) -> list[Range]:
    """Return the merged ranges of a sheet of the workbook ``path``."""
    import python_calamine

    # For an OpenDocument sheet, the library returns None before 0.12, and raises this error since.
    unsupported: Any = getattr(python_calamine, "MergedCellsNotSupported", ())
    try:
        ranges = sheet.merged_cell_ranges
    except unsupported:
        ranges = None
    return _ods_ranges(path, sheet.name) if ranges is None else ranges


def _ods_ranges(path: str, sheet: str) -> list[Range]:
    """Return the merged ranges of an OpenDocument sheet, which the Excel library does not report."""
    with suppress(BadZipFile, KeyError), ZipFile(path) as archive:
        content = archive.read("content.xml")
        if b"-spanned" not in content:
            return []
        tables = ElementTree.fromstring(content).iter(f"{_ODS}table")
        return [span for table in tables if table.get(f"{_ODS}name") == sheet for span in _spans(table)]
    return []


def _spans(table: ElementTree.Element) -> Iterable[Range]:
    """Yield the merged ranges of an OpenDocument table, in which one element may stand for repeated ones."""

    def count(element: ElementTree.Element, what: str) -> int:
        return int(element.get(f"{_ODS}number-{what}", 1))

    top = 0
    for row in table.iter(f"{_ODS}table-row"):
        left = 0
        for cell in row:
            height = count(cell, "rows-spanned")
            width = count(cell, "columns-spanned")
            if height * width > 1:
                yield (top, left), (top + height - 1, left + width - 1)
            left += count(cell, "columns-repeated")
        top += count(row, "rows-repeated")


def _convert(name: str, rows: list[list[Any]]) -> dict[str, object]:
    """Return a sheet's CSV text, its number of filled cells, and the columns with rounded numbers."""
    text = io.StringIO()
    filled = 0
    rounded = set[int]()
    writer = csv.writer(text, lineterminator="\n")
    for row in rows:
        if cells := len(row) - row.count(""):
            rounded.update(
                column for column, cell in enumerate(row) if type(cell) is float and abs(cell) >= _EXACT_BELOW
            )
        filled += cells
        writer.writerow(map(_as_text, row) if cells else row)
    return {"name": name, "text": text.getvalue(), "filled": filled, "rounded": sorted(rounded)}


def main(path: str, nbytes: int, seconds: int, cells: int, fill_merged: int) -> None:
    """Print the sheets of the workbook ``path``, of which each may span ``cells`` cells."""
    from python_calamine import CalamineError, CalamineWorkbook

    for kind, limit in (
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_AS, nbytes),
        (resource.RLIMIT_CPU, seconds),
    ):
        with suppress(ValueError, OSError):  # A lower limit is in force already.
            resource.setrlimit(kind, (limit, limit))

    sheets = []
    try:
        book = CalamineWorkbook.from_path(path)
        for name in book.sheet_names:
            print(json.dumps({"reading": name}), flush=True)
            sheet = book.get_sheet_by_name(name)
            # ``end`` is the (row, column) of the last cell, and all cells up to it would be allocated.
            if sheet.end is not None and (sheet.end[0] + 1) * (sheet.end[1] + 1) > cells:
                raise MemoryError
            if rows := sheet.to_python(skip_empty_area=False):
                if fill_merged:
                    _fill_merged(rows, _merged_ranges(sheet, path))
                sheets.append(_convert(name, rows))
    except (CalamineError, OSError, ElementTree.ParseError) as error:
        print(json.dumps({"error": str(error)}))
    else:
        print(json.dumps({"sheets": sheets}))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
