"""Checksums of which samples a data set holds, which decode no sample."""

from collections.abc import Iterator
from pathlib import PurePath
from typing import Any
from zlib import crc32

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpc_fl.data.pytorch.kinds import is_a
from hpc_fl.data.pytorch.nesting import attributes, inner_rows, length_of
from hpc_fl.data.source import Int64Array


def subset_checksum(dataset: Any) -> int | None:
    """Return a checksum of the indices that the data set's Subsets select, or None if it has no Subset."""
    parts = _innermost(dataset, np.arange(len(dataset)))
    found = [crc32(np.sort(rows).tobytes(), place) for _, rows, place in parts if place is not None]
    return sum(found) if found else None


def sample_checksums(dataset: Any, most: int | None) -> list[int]:
    """Return the checksums of all samples, or of ``most`` evenly spaced ones.

    A sample counts by what the data set keeps of it in memory, such as its values, its path or its index.
    """
    step = 1 if most is None else len(dataset) // most + 1
    parts = _innermost(dataset, np.arange(0, len(dataset), step))
    return [_checksum(sample) for part, rows, _ in parts for sample in _undecoded(part, rows)]


def _innermost(
    dataset: Any, rows: Int64Array, place: int | None = None, outer: tuple[int, ...] = ()
) -> Iterator[tuple[Any, Int64Array, int | None]]:
    """Yield the data sets that hold ``rows``, with their own rows and their place below a Subset, if any."""
    inner = {} if id(dataset) in outer else inner_rows(dataset, rows) or _wrapped(dataset, rows)
    if not inner:
        yield dataset, rows, place
    place = place or 0 if isinstance(dataset, Subset) else place
    for number, part in inner.items():
        below = _checksum(number, place) if number and place is not None else place
        yield from _innermost(*part, below, (*outer, id(dataset)))


def _wrapped(dataset: Any, rows: Int64Array) -> dict[int, tuple[Any, Int64Array]]:
    """Return the data set of equal length that a wrapper holds, for example to add a transform."""
    for value in attributes(dataset).values():
        wraps = any(isinstance(one, Subset | ConcatDataset) for one in (value, *attributes(value).values()))
        if wraps and length_of(value) == length_of(dataset):
            return {0: (value, rows)}
    return {}


def _undecoded(dataset: Any, rows: Int64Array) -> Iterator[Any]:
    """Yield what identifies each of the ``rows`` without running the user's code, if anything does."""
    length, held = length_of(dataset) or 0, attributes(dataset)
    chosen = rows[(-length <= rows) & (rows < length)].tolist()  # Training reports the others.
    columns: list[Any]
    if type(dataset) in (list, tuple):
        columns = [dataset]
    elif isinstance(dataset, TensorDataset):
        columns = [one for one in held.get("tensors", ()) if length_of(one) == length]
    elif is_a(dataset, "datasets", "Dataset"):
        columns = [] if held.get("_indices") is None else [held["_indices"].column(0).to_numpy()]
    else:
        columns = [
            one
            for one in held.values()
            if type(one) in (list, np.ndarray, Tensor) and length_of(one) == length
        ]
    for row in chosen:
        yield [column[row] for column in columns]


def _checksum(value: Any, start: int = 0) -> int:
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            start = _checksum(item, start)
        return start
    if isinstance(value, Tensor):
        try:
            value = value.numpy(force=True)
        except (TypeError, RuntimeError):  # NumPy lacks bfloat16 and sparse arrays.
            return start
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return crc32(value.tobytes(), start)
    return crc32(ascii(value).encode(), start) if isinstance(value, str | int | float | PurePath) else start
