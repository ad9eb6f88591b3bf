"""Identifies the samples of a data set by what it keeps of them in memory, without decoding them."""

from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpc_fl.data.pytorch.kinds import is_a
from hpc_fl.data.pytorch.nesting import attributes, inner_rows, length_of
from hpc_fl.data.source import Int64Array


class Part(NamedTuple):
    """Rows of a data set that wraps no other one, and whether a Subset has selected them."""

    dataset: Any
    rows: Int64Array
    is_selected: bool

    @property
    def has_values(self) -> bool:
        """Whether the data set keeps more than integers for a row, such as arrays or paths.

        An integer may be an index, which can mean another sample on another rank.
        """
        leaves = _leaves([column[0] for column in _columns(self.dataset)])
        return any(np.ndim(leaf) or np.asarray(leaf).dtype.kind not in "biu" for leaf in leaves)

    def keys(self, step: int = 1) -> list[int]:
        """Return a checksum for every ``step``-th of the rows."""
        columns = _columns(self.dataset)
        # Integers such as labels do not tell samples apart, so the row's index in the data set is added.
        if self.is_selected and not self.has_values:
            columns = [range(len(self.dataset)), *columns]
        return [checksum([column[row] for column in columns]) for row in self.rows[::step].tolist()]


def parts_of(dataset: Any, rows: Int64Array | None = None, is_selected: bool = False) -> list[Part]:
    """Return the innermost data sets that hold ``rows``, by default all."""
    rows = np.arange(len(dataset)) if rows is None else rows
    inner = inner_rows(dataset, rows) or _wrapped(dataset, rows)
    below = (
        parts_of(child, child_rows, is_selected or isinstance(dataset, Subset))
        for child, child_rows in inner.values()
    )
    return [part for parts in below for part in parts] or [Part(dataset, rows, is_selected)]


def checksum(value: Any) -> int:
    """Return a checksum of the numbers, texts, arrays and images in a value."""
    parts = (leaf.tobytes() if hasattr(leaf, "tobytes") else ascii(leaf).encode() for leaf in _leaves(value))
    return crc32(b" ".join(parts))


def _wrapped(dataset: Any, rows: Int64Array) -> dict[int, tuple[Any, Int64Array]]:
    """Return the data set of equal length that a wrapper holds, for example to add a transform."""
    for value in attributes(dataset).values():
        candidates = (value, *attributes(value).values())
        wraps = any(isinstance(candidate, Subset | ConcatDataset) for candidate in candidates)
        if wraps and length_of(value) == length_of(dataset):
            return {0: (value, rows)}
    return {}


def _columns(dataset: Any) -> list[Any]:
    """Return what a data set keeps for each of its rows."""
    held = attributes(dataset)
    # Of a Hugging Face data set, only the indices of a selection or a shuffle are used.
    if is_a(dataset, "datasets", "Dataset"):
        return [] if held.get("_indices") is None else [held["_indices"].column(0).to_numpy()]
    candidates = dataset.tensors if isinstance(dataset, TensorDataset) else [dataset, *held.values()]
    return [
        column
        for column in candidates
        if type(column) in (list, tuple, np.ndarray, Tensor) and length_of(column) == len(dataset)
    ]


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the numbers, texts, paths, arrays and images in a nested value. Tensors become arrays."""
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _leaves(item)
    elif isinstance(value, Tensor):
        yield (value.float() if value.is_floating_point() else value).numpy(force=True)
    elif isinstance(value, np.ndarray) and value.dtype.hasobject:
        yield from _leaves(value.tolist())
    elif isinstance(value, str | int | float | PurePath) or hasattr(value, "tobytes"):
        yield value
