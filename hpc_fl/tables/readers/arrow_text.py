"""Access to the text of Arrow columns, in time and memory that are linear in their size."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import pyarrow as pa


def is_text(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds strings."""
    return str(column.type) in ("string", "large_string")


def distinct_text(column: pa.ChunkedArray) -> tuple[list[str], NDArray[np.int32]]:
    """Return a text column's distinct values in order of appearance, and each cell's index into them.

    A null counts as "".
    """
    # One array has one dictionary. Unifying the dictionaries of chunks would cost chunks x distinct values.
    coded = column.cast("large_string").combine_chunks().fill_null("").dictionary_encode()
    return coded.dictionary.to_pylist(), coded.indices.to_numpy()
