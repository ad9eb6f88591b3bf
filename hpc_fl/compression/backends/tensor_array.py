"""An array interface for flat tensors that have no NumPy or CuPy view."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.compression.backends.cupy_launcher import INSTALL
from hpc_fl.core.multidevice import parts_of
from hpc_fl.errors import CodecError


def spans_of(tensor: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Yield the element range and the plain view of each single-device span of a flat tensor."""
    start = 0
    for part in parts_of(tensor):
        yield slice(start, start + len(part)), part
        start += len(part)


def split_indices(tensor: Tensor, indices: NDArray[Any]) -> Iterator[tuple[Tensor, slice, NDArray[Any]]]:
    """Group ascending host indices by the span of a flat tensor that they address.

    Yields:
        For each addressed span: its view, the range of ``indices`` inside it, and those indices relative to
        the start of the span.
    """
    for span, part in spans_of(tensor):
        low, high = np.searchsorted(indices, np.array([span.start, span.stop], indices.dtype)).tolist()
        if low < high:
            yield part, slice(low, high), indices[low:high] - span.start


class TensorArray:
    """A flat float32 tensor that is split across devices, or that is on a GPU while CuPy is not installed.

    The elements stay on their devices. Payload-sized arrays that go with them (indices, bits, scales) are
    NumPy arrays, because payloads are sent from host memory and no device should collect a whole one.

    Args:
        tensor: The tensor, whose memory the array shares.
    """

    ndim = 1
    dtype = np.dtype(np.float32)
    flags = SimpleNamespace(c_contiguous=True)

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        self.size = tensor.numel()
        self.shape = (self.size,)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, key: slice | NDArray[Any]) -> Any:
        """Return a view for a slice, and a NumPy copy of the elements for ascending indices."""
        if isinstance(key, slice):
            return TensorArray(self.tensor[key])
        values = torch.empty(len(key), dtype=torch.float32)
        for part, entries, local_indices in split_indices(self.tensor, key):
            values[entries].copy_(part.index_select(0, torch.from_numpy(local_indices).to(part.device)))
        return values.numpy()

    def fill(self, value: float) -> None:
        """Set every element to ``value``."""
        self.tensor.fill_(value)

    def get(self) -> NDArray[np.float32]:
        """Return a copy in host memory."""
        host = torch.empty(self.size, dtype=torch.float32)
        for span, part in spans_of(self.tensor):
            host[span].copy_(part)
        return host.numpy()

    def __array__(self, *_: Any, **__: Any) -> NoReturn:
        raise CodecError(
            "this buffer has no NumPy or CuPy view, because it is split across devices or CuPy is missing "
            f"({INSTALL}). Use as_tensor(buffer) for torch operations, or buffer.get() for a host copy."
        )
