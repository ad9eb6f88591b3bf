"""Missing values: the spellings that programs write, and the codes that the user declares."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from string import ascii_lowercase
from typing import TYPE_CHECKING, Final, Self

import numpy as np

from hpc_fl.errors import DataError, few
from hpc_fl.tables.readers.arrow_text import distinct_text, is_text
from hpc_fl.tables.readers.cells import plain_number
from hpc_fl.tables.readers.currency import split_currency
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.options import ReadOptions

if TYPE_CHECKING:
    import pyarrow as pa

_ALWAYS: Final = frozenset(("", "na", "n/a", "n.a.", "#n/a", "nan", "null", "?", "missing", "k.a.", "k. a."))
EXPORTED: Final = frozenset(
    (
        *(f".{letter}" for letter in ("", "_", *ascii_lowercase)),  # SAS and Stata
        *("#null!", "#div/0!", "#value!", "#ref!", "#name?", "#num!", "#nv", "#wert!"),  # SPSS and Excel
        *("<na>", "\\n"),  # pandas and MySQL
    )
)
"""The missing values of statistics programs, which runs of format 3 and older did not recognise."""
REDCAP: Final = frozenset(("ni", "inv", "unk", "nask", "asku", "nav", "navu", "msk"))
"""REDCap's missing data codes. They count among numbers and dates only."""


@dataclass(frozen=True)
class Spellings:
    """The lower-case spellings of a missing value, which depend on what else a column holds.

    Attributes:
        in_target: In a target of text, where "-" may be a class.
        in_text: In a feature of text, where "none" is an ordinary category.
        in_numbers: Among numbers and dates.
    """

    in_target: frozenset[str]
    in_text: frozenset[str]
    in_numbers: frozenset[str]

    @classmethod
    def extending(cls, always: frozenset[str]) -> Self:
        """Build the spellings from those that count in every column."""
        in_text = always | {"-", "--", "."}
        return cls(always, in_text, in_text | {"none", "nil"})


SPELLINGS: Final = Spellings.extending(_ALWAYS | EXPORTED)
LEGACY_SPELLINGS: Final = Spellings.extending(_ALWAYS)


@dataclass(frozen=True)
class DeclaredCodes:
    """The missing-value codes that the user declared for one column.

    Attributes:
        numbers: The codes that are numbers, which match by value.
        words: The normalised text of every code.
    """

    numbers: frozenset[float] = frozenset()
    words: frozenset[str] = frozenset()

    @classmethod
    def of(cls, codes: Sequence[str | float]) -> Self:
        """Build the codes from their declaration. A number may be given as text."""
        numbers = (plain_number(str(code), ".") for code in codes)
        return cls(
            frozenset(number for number in numbers if not np.isnan(number)),
            frozenset(column_key(str(code)) for code in codes),
        )

    def match(self, cell: str, decimal: str) -> bool:
        """Return whether a text cell is one of the codes."""
        if not self.words:
            return False
        if column_key(cell) in self.words:
            return True
        amount, _ = split_currency(cell)
        return any(
            plain_number(text, decimal) in self.numbers for text in {amount, amount.removesuffix(".0")}
        )

    def blank(self, column: pa.ChunkedArray, decimal: str) -> pa.ChunkedArray:
        """Return the column with null in place of each code."""
        import pyarrow as pa
        from pyarrow import compute

        if not self.words:
            return column
        if is_text(column):
            words, places = distinct_text(column)
            coded = np.array([self.match(word, decimal) for word in words])[places]
        elif pa.types.is_temporal(column.type) or pa.types.is_boolean(column.type):
            coded = np.zeros(len(column), bool)
            for word in self.words:
                with suppress(pa.ArrowException):  # a code of another type matches no cell
                    # The codes are stored in lower case, and a time stamp is written with T and Z.
                    code = pa.scalar(word.upper()).cast(column.type)
                    coded |= compute.equal(column, code).fill_null(False).to_numpy()
        else:
            # In single precision, the code 99.9 is another number than in double precision.
            narrow = pa.types.is_floating(column.type)
            values = (column if narrow else column.cast("float64", safe=False)).to_numpy()
            with np.errstate(over="ignore"):
                coded = np.isin(values, np.array([*self.numbers]).astype(values.dtype))
        return compute.if_else(coded, pa.scalar(None, column.type), column) if coded.any() else column


def codes_by_column(
    path: Path, names: Sequence[str], options: ReadOptions, *, by_name_only: bool = False
) -> list[DeclaredCodes]:
    """Return the declared codes of each of a file's columns. Raise DataError for an unknown column.

    With ``by_name_only``, the codes for all columns are ignored. Patient 999 is not a missing patient.
    """
    declared = dict(options.missing) if isinstance(options.missing, Mapping) else {"*": options.missing}
    shared = declared.pop("*", ())
    if by_name_only:
        shared = ()

    keys = [*map(column_key, names)]
    known = {*keys, *map(column_key, options.exclude)}
    unknown = [repr(name) for name in declared if column_key(name) not in known]
    if unknown and options.header == "strict":
        raise DataError(
            f"data.missing: {path} has no column {few(unknown)}; it has {few([*filter(None, names)])}"
        )

    by_key = {column_key(name): DeclaredCodes.of([*shared, *codes]) for name, codes in declared.items()}
    default = DeclaredCodes.of(shared)
    return [by_key.get(key, default) for key in keys]
