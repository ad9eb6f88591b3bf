"""Limits on the size of a table, which are checked before the memory is allocated.

docs/reference/limits.md states them for users.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.errors import DataError

MAX_COLUMNS: Final = 100_000
MAX_LINE_BYTES: Final = 8_000_000
MAX_CELL_BYTES: Final = 1_000_000
BYTES_PER_CELL: Final = 32
"""The memory that is budgeted for one cell, from parsing to the model's input."""
SHRINK: Final = "use fewer rows or columns (data.features), or a machine with more memory"


def require_cells(path: Path, rows: int, columns: int, text_bytes: float = 0) -> None:
    """Raise DataError unless a table of this shape, with ``text_bytes`` of text, fits into memory."""
    needed = rows * columns * BYTES_PER_CELL + text_bytes
    require_memory(f"{path}: {rows:,} rows of {columns:,} columns", needed, SHRINK)


def require_width(where: object, columns: int) -> None:
    """Raise DataError if a table has more than :data:`MAX_COLUMNS` columns."""
    if columns > MAX_COLUMNS:
        raise DataError(
            f"{where} has {columns:,} columns, and the limit is {MAX_COLUMNS:,}: select columns before "
            "exporting the table, or save the numbers as an .npz file"
        )


@contextmanager
def reporting_memory(path: object) -> Iterator[None]:
    """Turn a failed allocation that the estimates did not foresee into a DataError that names ``path``."""
    try:
        yield
    except MemoryError as error:
        raise DataError(f"{path} does not fit into memory: {SHRINK}") from error
