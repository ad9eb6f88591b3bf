"""The positions of a module's tensors in a flat buffer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import prod
from typing import Final

import torch
from torch import Tensor

STATISTICS: Final = "statistics"
"""The name under which a model's averaged buffers are exchanged, next to the algorithm's own vectors."""


@dataclass(frozen=True, slots=True)
class Segment:
    """The position of one tensor in the flat buffer: ``values[start:stop].view(shape)``.

    ``dtype`` is the tensor's dtype in the module; the flat buffer is always float32. A complex tensor is
    stored as pairs of real numbers, so its ``shape`` ends with an additional 2.
    """

    name: str
    start: int
    stop: int
    shape: tuple[int, ...]
    dtype: torch.dtype

    def of(self, flat: Tensor) -> Tensor:
        """Return this segment of ``flat`` (..., n) as a view of shape (..., *shape)."""
        return flat[..., self.start : self.stop].view((*flat.shape[:-1], *self.shape))


def as_real(tensor: Tensor) -> Tensor:
    """Return a view (..., 2) of a complex tensor's real and imaginary parts, or a real tensor itself."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def real_shape(tensor: Tensor) -> tuple[int, ...]:
    """Return the shape of :func:`as_real`, without touching the tensor's values."""
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)


def real_numel(tensor: Tensor) -> int:
    """Return the number of elements that a tensor takes in a flat buffer."""
    return prod(real_shape(tensor))


def lay_out(tensors: Mapping[str, Tensor], start: int = 0) -> tuple[Segment, ...]:
    """Return consecutive segments for the tensors, beginning at ``start``."""
    segments = []
    for name, tensor in tensors.items():
        shape = real_shape(tensor)
        stop = start + prod(shape)
        segments.append(Segment(name, start, stop, shape, tensor.dtype))
        start = stop
    return tuple(segments)
