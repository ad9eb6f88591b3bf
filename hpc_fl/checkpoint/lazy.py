"""Tensors that are read in chunks, so that saving and loading never hold a second copy of a model."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.core.slots import as_bytes
from hpc_fl.errors import CheckpointError

CHUNK: Final = 1 << 18
"""Elements that are moved at a time: 1 MiB of float32."""

Reader = Callable[[int, int], Tensor]
"""Returns the elements ``start:stop`` of a tensor, in row-major order, as a vector in host memory."""


class LazyTensor(Tensor):
    """A shape and a dtype whose elements are elsewhere, such as in a file or on another rank.

    It supports no torch operation. Read it with the functions of this module, which accept ordinary
    tensors too.
    """

    reader: Reader

    def __new__(cls, shape: Sequence[int], dtype: torch.dtype, reader: Reader) -> LazyTensor:  # noqa: ARG004
        return Tensor._make_wrapper_subclass(cls, shape, dtype=dtype, device=torch.device("cpu"))

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, reader: Reader) -> None:
        self.reader = reader

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        raise CheckpointError(f"{func} got a tensor that has not been read yet. Call materialize() first.")

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"LazyTensor({tuple(self.shape)}, {self.dtype})"


class Range(NamedTuple):
    """The elements ``start:stop`` of ``tensor``, in row-major order."""

    tensor: Tensor
    start: int
    stop: int


def read_range(tensor: Tensor, start: int, stop: int) -> Tensor:
    """Return the elements ``start:stop`` of any tensor as a host vector, which may be a view."""
    if isinstance(tensor, LazyTensor):
        return tensor.reader(start, stop)
    return _join([view.cpu().reshape(-1) for view in _views(tensor.detach(), start, stop)])


def byte_chunks(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of any tensor in row-major order, one chunk at a time."""
    for start, stop in _chunk_bounds(tensor):
        yield as_bytes(read_range(tensor, start, stop)).numpy().data


def copy_into(target: Tensor, source: Tensor) -> Tensor:
    """Copy ``source`` into ``target`` and return ``target``. A lazy source is read chunk by chunk.

    Raises:
        CheckpointError: If ``source`` has another shape, unless it is in memory and can be broadcast.
    """
    sizes = zip(reversed(source.shape), reversed(target.shape), strict=False)
    broadcasts = not isinstance(source, LazyTensor) and all(size in (1, full) for size, full in sizes)
    if source.shape != target.shape and not broadcasts:
        raise CheckpointError(
            f"the checkpoint has a tensor of shape {tuple(source.shape)} where the run needs "
            f"{tuple(target.shape)}. Resume with the model that wrote it."
        )
    if not isinstance(source, LazyTensor):
        return target.copy_(source)
    for start, stop in _chunk_bounds(source):
        views = list(_views(target.detach(), start, stop))
        parts = torch.split(source.reader(start, stop), [view.numel() for view in views])
        for view, part in zip(views, parts, strict=True):
            view.copy_(part.view(view.shape))
    return target


def materialize(tensor: Tensor) -> Tensor:
    """Read a lazy tensor into new host memory. Any other tensor is returned as it is."""
    if not isinstance(tensor, LazyTensor):
        return tensor
    return copy_into(torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu"), tensor)


def materialize_all(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Apply :func:`materialize` to every value."""
    return {name: materialize(tensor) for name, tensor in tensors.items()}


def concatenated(
    ranges: Sequence[Range], shape: Sequence[int] | None = None, dtype: torch.dtype | None = None
) -> LazyTensor:
    """Concatenate ranges of tensors without reading them.

    Args:
        ranges: At least one range.
        shape: The shape of the result. The default is a vector.
        dtype: The dtype of the result. The default is that of the first range.
    """
    # Range i is at offsets[i]:offsets[i + 1] of the result, and the last offset is the total length.
    offsets = [0, *accumulate(part.stop - part.start for part in ranges)]
    result_type = dtype or ranges[0].tensor.dtype

    def read(start: int, stop: int) -> Tensor:
        parts = []
        while start < stop:
            index = bisect_right(offsets, start) - 1
            end = min(stop, offsets[index + 1])
            shift = ranges[index].start - offsets[index]  # from a place in the result to one in the source
            parts.append(read_range(ranges[index].tensor, start + shift, end + shift))
            start = end
        return _join(parts).to(result_type)

    return LazyTensor(offsets[-1:] if shape is None else shape, result_type, read)


def _join(parts: list[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def _chunk_bounds(tensor: Tensor) -> Iterator[tuple[int, int]]:
    count = tensor.numel()
    return ((start, min(start + CHUNK, count)) for start in range(0, count, CHUNK))


def _views(tensor: Tensor, start: int, stop: int) -> Iterator[Tensor]:
    """Yield views that cover the elements ``start:stop``; flattening a strided tensor would copy it whole."""
    if stop - start == tensor.numel():
        yield tensor
    elif tensor.ndim == 1:
        yield tensor[start:stop]
    elif tensor.is_contiguous() and not isinstance(tensor, MultiDeviceTensor):
        yield tensor.view(-1)[start:stop]
    else:
        # Take runs of whole rows as they are, and descend into a row that is only partly covered.
        width = tensor.numel() // len(tensor)
        while start < stop:
            row, column = divmod(start, width)
            if column == 0 and (rows := (stop - start) // width):
                yield tensor[row : row + rows]
                start += rows * width
            else:
                count = min(width - column, stop - start)
                yield from _views(tensor[row], column, column + count)
                start += count
