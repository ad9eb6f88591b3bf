"""A program that converts a workbook's sheets to CSV text, under limits on memory and processor time.

It runs in a process of its own, because the Excel library aborts its process when an allocation fails. To
start quickly, it imports nothing from this package. It prints one JSON object per line: ``reading`` before
each sheet, and then ``sheets`` or ``error``.

Usage: python sheets_to_csv.py PATH BYTES SECONDS CELLS
"""

import csv
import io
import json
import resource
import sys
from contextlib import suppress
from typing import Any, Final

_EXACT_BELOW: Final = 1e15
"""Excel keeps 15 digits of a number."""


def _as_text(cell: object) -> object:
    """Convert a whole float to int, so that "69.0" is not taken as evidence for a decimal point."""
    if isinstance(cell, float):
        return int(cell) if cell.is_integer() else cell
    return cell.replace("\r", "\n") if isinstance(cell, str) else cell


def _convert(name: str, rows: list[list[Any]]) -> dict[str, object]:
    """Return a sheet's CSV text, its number of filled cells, and the columns with rounded numbers."""
    text, filled, rounded = io.StringIO(), 0, set[int]()
    writer = csv.writer(text, lineterminator="\n")
    for row in rows:
        if cells := len(row) - row.count(""):
            rounded.update(
                column for column, cell in enumerate(row) if type(cell) is float and abs(cell) >= _EXACT_BELOW
            )
        filled += cells
        writer.writerow(map(_as_text, row) if cells else row)
    return {"name": name, "text": text.getvalue(), "filled": filled, "rounded": sorted(rounded)}


def main(path: str, nbytes: int, seconds: int, cells: int) -> None:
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
            if sheet.end is not None and (sheet.end[0] + 1) * (sheet.end[1] + 1) > cells:
                raise MemoryError
            if rows := sheet.to_python(skip_empty_area=False):
                sheets.append(_convert(name, rows))
    except (CalamineError, OSError) as error:
        print(json.dumps({"error": str(error)}))
    else:
        print(json.dumps({"sheets": sheets}))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
