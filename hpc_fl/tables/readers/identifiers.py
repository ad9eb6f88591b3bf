"""Reading a column of identifiers verbatim, with their letter case, leading zeros and all their digits."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from hpc_fl.errors import DataError
from hpc_fl.tables.readers.arrow_text import distinct_text
from hpc_fl.tables.readers.missing import DeclaredCodes
from hpc_fl.tables.readers.raw import RawColumn

if TYPE_CHECKING:
    import pyarrow as pa

_ABSENT: Final = frozenset(("", ".", "NA", "N/A", "#N/A", "<NA>", "NaN", "nan", "NULL", "#NULL!"))
"""The cells that programs write for a missing value. Their case matters, since "Na" may be a pseudonym."""
_ROUNDED: Final = re.compile(r"\d[.,](\d{1,15})[eE]\+(\d{1,3})")
"""A long number as a spreadsheet abbreviates it, such as 1.23457E+18."""


def read_identifiers(
    path: Path, name: str, cells: pa.ChunkedArray, codes: DeclaredCodes, *, rounded: bool = False
) -> RawColumn:
    """Return a column as text, exactly as it is written but for surrounding blanks.

    Args:
        path: The file, for error messages.
        name: The column's name.
        cells: The column, of any Arrow type.
        codes: The declared codes for a missing identifier.
        rounded: The file's format has already rounded some of the column's numbers.

    Raises:
        DataError: If identifiers were stored as floating-point numbers and have lost digits.
    """
    import pyarrow as pa
    from pyarrow import compute

    if pa.types.is_floating(cells.type):  # pandas stores integers as floats if some are missing
        values = cells.to_numpy()
        finite = values[np.isfinite(values)]
        # Above 2 ** (mantissa bits + 1), a float no longer holds every integer.
        rounded = rounded or bool((np.abs(finite) > 2.0 ** (np.finfo(values.dtype).nmant + 1)).any())
        cells = cells.cast("float64")
        cells = compute.if_else(compute.is_finite(cells), cells, None)
        if not rounded and not (finite % 1).any():
            cells = cells.cast("int64")

    words, places = distinct_text(cells)
    abbreviated = (match for word in words if (match := _ROUNDED.fullmatch(word)))
    # Digits are lost if the exponent exceeds the number of decimals that are written.
    if rounded or any(int(match[2]) > len(match[1]) for match in abbreviated):
        raise DataError(
            f"{path}, column {name!r}: long identifiers are stored as numbers and have lost their last "
            "digits, so different ones may look alike: export the column again as text"
        )

    distinct: dict[str, int] = {}
    indices = [
        -1 if word in _ABSENT or codes.match(word, ".") else distinct.setdefault(word, len(distinct))
        for word in map(str.strip, words)
    ]
    return RawColumn(name, "text", np.array(indices, np.float64)[places], tuple(distinct))
