"""Writes CSV files in which text stays text when a spreadsheet opens them."""

import csv
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from hpc_fl.core.outputs import replacing
from hpc_fl.errors import DataError

_FORMULA_PREFIXES: Final = ("=", "+", "-", "@", "\t", "\r")


def write_csv(output: Path, header: Sequence[str], lines: Iterable[Sequence[str]]) -> None:
    """Write a CSV file in UTF-8, whose ``lines`` the caller has escaped. Raise DataError if that fails."""
    try:
        with replacing(output) as draft, draft.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            writer.writerow(map(escape_formula, header))
            writer.writerows(lines)
    except OSError as error:
        raise DataError(f"{output}: {error.strerror}") from error


def escape_formula(word: str) -> str:
    """Escape text that a spreadsheet would run as a formula."""
    return f"'{word}" if word.startswith(_FORMULA_PREFIXES) and not _is_number(word) else word


def unescape_formula(word: str) -> str:
    """Undo :func:`escape_formula`."""
    return word[1:] if word.startswith("'") and escape_formula(word[1:]) == word else word


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True
