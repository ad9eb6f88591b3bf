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

    ``dtype`` is the tensor's dtype in the module; the flat buffer is always float32.
    """

    name: str
    start: int
    stop: int
    shape: tuple[int, ...]
    dtype: torch.dtype

    def of(self, flat: Tensor) -> Tensor:
        """Return this segment of ``flat`` (..., n) as a view of shape (..., *shape)."""
        return flat[..., self.start : self.stop].view((*flat.shape[:-1], *self.shape))


def lay_out(tensors: Mapping[str, Tensor], start: int = 0) -> tuple[Segment, ...]:
    """Return consecutive segments for the tensors, beginning at ``start``."""
    segments = []
    for name, tensor in tensors.items():
        stop = start + prod(tensor.shape)
        segments.append(Segment(name, start, stop, tuple(tensor.shape), tensor.dtype))
        start = stop
    return tuple(segments)
