"""Some rows of a table, which the readers take as if they were a file of their own."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from hpc_fl.data.source import Int64Array
from hpc_fl.tables.readers.options import ReadOptions
from hpc_fl.tables.readers.table import Columns

ReadWhole = Callable[
    [str, tuple[str, ...], str | None, ReadOptions, frozenset[str]], tuple[Columns, Sequence[str]]
]
"""Reads a whole file, given the target, the features, the decimal mark, the options and the text columns."""


@dataclass(frozen=True, eq=False)
class TablePart:
    """The rows of a table that belong to one party, without the column that names the parties.

    Attributes:
        path: The file.
        party: The party's name. It is empty for a test set, which keeps all its rows.
        rows: The indices of the rows, among those of the file that are not blank.
        read_whole: Reads the file without that column. All parts of a file share its results.
    """

    path: Path
    party: str
    rows: Int64Array
    read_whole: ReadWhole

    def __str__(self) -> str:
        return f"{self.path} ({self.party})" if self.party else str(self.path)

    @property
    def name(self) -> str:
        """The file's name, with the party's."""
        return f"{self.path.name} ({self.party})" if self.party else self.path.name

    @property
    def stem(self) -> str:
        """The stem that a file of this party alone would have."""
        return self.party or self.path.stem

    @property
    def suffix(self) -> str:
        """The file's suffix."""
        return self.path.suffix

    def select(self, whole: Columns) -> Columns:
        """Return this part's rows of the file's columns. Errors still name the lines of the file."""
        return replace(
            whole,
            content=whole.content.take(self.rows),
            place=lambda row, column: whole.place(int(self.rows[row]), column),
            ids=None if whole.ids is None else whole.ids.rows(self.rows),
        )


TableFile = Path | TablePart
"""What the readers take as one table."""
