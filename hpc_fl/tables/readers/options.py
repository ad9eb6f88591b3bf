"""The user's declarations about how to read a table."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

MissingCodes = Sequence[str | float] | Mapping[str, Sequence[str | float]]
"""The values that mean "missing": one list for all columns, or lists by column ("*" for all)."""


@dataclass(frozen=True)
class ReadOptions:
    """Declarations about a table that its cells cannot supply.

    Attributes:
        columns: The column names of a file without a header.
        missing: Missing-value codes. They are applied before types are inferred. Numbers match by value, so
            999 matches "999.0", and text matches in any letter case.
        exclude: Columns that are neither parsed nor used as features.
        id_column: A column of identifiers, which is returned verbatim and is not a feature by default.
        legacy: Read cells as the releases up to run format 3 did, so that their runs keep their features.
        header: With "optional", a file may have a header although ``columns`` is given, and may lack columns
            that ``missing`` names. This suits a new table to which a trained model is applied.
        blank_merged_cells: Read a workbook's merged cells as empty, apart from the first, as the releases up
            to run format 5 did.
        encoding: The encoding of a text file that is not UTF-8, such as "cp1252".
        mixed_encodings: Use ``encoding`` even for a file that is mostly UTF-8, as up to run format 15.

    Example:
        >>> options = ReadOptions(columns=("age", "chol", "num"), missing={"chol": [0]})
    """

    columns: Sequence[str] = ()
    missing: MissingCodes = ()
    exclude: Sequence[str] = ()
    id_column: str | None = None
    legacy: bool = False
    header: Literal["strict", "optional"] = "strict"
    blank_merged_cells: bool = False
    encoding: str | None = None
    mixed_encodings: bool = False


DEFAULTS: Final = ReadOptions()
"""The options of a table about which nothing is declared."""
