"""Fused gossip averaging of one model row with the receive buffers (slots) of its neighbours.

For host rows of a few kilobytes, a Python call takes longer than the arithmetic, so buffers and weights are
bound once.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_fl.compression.backends.choice import cpu
from hpc_fl.compression.backends.library import load

Floats = NDArray[Any]


class ShortRow:
    """The reference implementation, to which kernels/cpu/short_row.h is bitwise identical.

    Weights are first rounded to the row's dtype, and each product is rounded before it is added.

    Args:
        row: The contiguous float32 or float64 row (n,), with n at least 1. It is updated in place.
        slots: The contiguous receive buffers (sources, n), of the same dtype.
        keep: The weight of the row itself.
        takes: The weight of each slot.
    """

    def __init__(self, row: Floats, slots: Floats, keep: float, takes: Sequence[float]) -> None:
        self._row = row
        self._slots = slots
        self._keep = row.dtype.type(keep)
        self._takes = [row.dtype.type(take) for take in takes]

    def ready(self) -> bool:
        """Mark every slot as empty (NaN in its first element), and return whether the row is finite."""
        self._slots[:, 0] = np.nan
        return bool(np.isfinite(self._row).all())

    def mix(self) -> None:
        """Set row = keep * row + takes[0] * slots[0] + ..., in order. An empty slot counts as the row."""
        mixed = self._row * self._keep
        for slot, take in zip(self._slots, self._takes, strict=True):
            mixed += (self._row if np.isnan(slot[0]) else slot) * take
        self._row[:] = mixed


def short_row(row: Floats, slots: Floats, keep: float, takes: Sequence[float]) -> ShortRow:
    """Return a :class:`ShortRow`, or its C++ equivalent if the CPU backend is ``native``."""
    kind: Callable[..., ShortRow] = ShortRow
    if cpu().name == "native":
        kind = {"float32": load().ShortRowFloat32, "float64": load().ShortRowFloat64}[row.dtype.name]
    return kind(row, slots, keep, takes)
