"""Conversion of an Excel sheet to CSV text, which the delimited reader then parses."""

import csv
import io
from pathlib import Path
from typing import Final

from hpc_fl.data.tables.names import normalise_name
from hpc_fl.errors import DataError, few

_ZIP: Final = b"PK\x03\x04"
_OLE: Final = b"\xd0\xcf\x11\xe0"
"""The magic bytes of .xls files. ``_ZIP`` holds those of .xlsx and .ods files."""


def is_workbook(start: bytes) -> bool:
    """Return whether a file's first bytes are those of a workbook."""
    return start.startswith((_ZIP, _OLE))


def _int_if_whole(cell: object) -> object:
    """Convert a whole float to int, so that "69.0" is not taken as evidence for a decimal point."""
    return int(cell) if isinstance(cell, float) and cell.is_integer() else cell


def as_csv(path: Path, target: str) -> tuple[str, str]:
    """Return one sheet of a workbook as CSV text, and a remark that names the sheet.

    The sheet is the one with the most cells among those that contain ``target``, or among all if none does.
    This needs python-calamine.
    """
    try:
        from python_calamine import CalamineError, CalamineWorkbook
    except ImportError as error:
        raise DataError(
            f"{path} is an Excel workbook: save it as CSV, or run `pip install 'hpc_fl[excel]'`"
        ) from error
    try:
        book = CalamineWorkbook.from_path(str(path))
        sheets = {
            name: book.get_sheet_by_name(name).to_python(skip_empty_area=False) for name in book.sheet_names
        }
    except (CalamineError, OSError) as error:
        raise DataError(f"{path} cannot be read as an Excel workbook ({error}): save it as CSV") from error
    filled = {name: rows for name, rows in sheets.items() if rows}
    if not filled:
        raise DataError(f"{path} has no rows")
    with_target = [
        name
        for name, rows in filled.items()
        if any(normalise_name(target) in map(normalise_name, map(str, row)) for row in rows)
    ]
    sheet = max(
        with_target or filled, key=lambda name: sum(cell != "" for row in filled[name] for cell in row)
    )
    others = [repr(name) for name in with_target if name != sheet]
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(
        [_int_if_whole(cell) for cell in row] for row in filled[sheet]
    )
    return text.getvalue(), f"a workbook, sheet {sheet!r}" + (f" without {few(others)}" if others else "")
