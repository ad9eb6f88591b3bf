"""Products of thin factors with a matrix whose elements are split across devices.

The matrix stays where it is, and only slices of the factors move. A span may start or end inside a row, so
it consists of up to three rectangular tiles: the rest of a row, whole rows, and the start of a row.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import torch
from torch import Tensor

from hpc_fl.compression.backends.tensor_array import spans_of
from hpc_fl.core.multidevice import MultiDeviceTensor


@dataclass(frozen=True)
class TiledMatrix:
    """A matrix as (row range, column range, view) tiles, each on one device."""

    tiles: list[tuple[slice, slice, Tensor]]

    def t(self) -> TiledMatrix:
        """Return the transposed view."""
        return TiledMatrix([(columns, rows, tile.t()) for rows, columns, tile in self.tiles])


Matrix: TypeAlias = Tensor | TiledMatrix


def as_matrix(flat: Tensor, columns: int, device: torch.device) -> Matrix:
    """View a flat tensor as a row-major matrix.

    Args:
        flat: The elements, on any devices.
        columns: The length of a row.
        device: The device of the factors that the matrix is multiplied with.

    Returns:
        A plain view if all elements are on ``device``, and a :class:`TiledMatrix` otherwise.
    """
    if not isinstance(flat, MultiDeviceTensor) and flat.device == device:
        return flat.view(-1, columns)
    tiles = []
    for span, part in spans_of(flat):
        done = 0
        while remaining := len(part) - done:
            # The next tile is all the whole rows that are left, or else a part of one row.
            row, column = divmod(span.start + done, columns)
            width = min(columns - column, remaining)
            height = remaining // columns if width == columns else 1
            tile = part[done : done + height * width].view(height, width)
            tiles.append((slice(row, row + height), slice(column, column + width), tile))
            done += height * width
    return TiledMatrix(tiles)


def mm(a: Matrix, b: Matrix, out: Matrix) -> None:
    """Compute ``out = a @ b``, where at most one of the three is tiled."""
    if isinstance(b, TiledMatrix):  # (a @ b)^T = b^T @ a^T puts the tiled matrix first.
        mm(b.t(), a.t(), out.t())
    elif isinstance(a, TiledMatrix):
        assert isinstance(out, Tensor)
        out.zero_()
        for rows, columns, tile in a.tiles:
            out[rows].add_((tile @ b[columns].to(tile.device)).to(out.device))
    elif isinstance(out, TiledMatrix):
        addmm(out, a, b, out, beta=0.0)
    else:
        torch.mm(a, b, out=out)


def addmm(base: Matrix, a: Tensor, b: Tensor, out: Matrix, *, beta: float = 1.0, alpha: float = 1.0) -> None:
    """Compute ``out = beta * base + alpha * a @ b``, where ``base`` and ``out`` are tiled alike."""
    if isinstance(base, Tensor) and isinstance(out, Tensor):
        torch.addmm(base, a, b, beta=beta, alpha=alpha, out=out)
        return
    assert isinstance(base, TiledMatrix)
    assert isinstance(out, TiledMatrix)
    for (rows, columns, tile), (_, _, target) in zip(base.tiles, out.tiles, strict=True):
        left = a[rows].to(tile.device)
        right = b[:, columns].to(tile.device)
        torch.addmm(tile, left, right, beta=beta, alpha=alpha, out=target)
