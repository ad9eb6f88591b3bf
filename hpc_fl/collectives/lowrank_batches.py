"""The grouping of a buffer's tensors into strided batches, each of which takes one torch call per product."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import torch
from torch import Tensor

from hpc_fl.compression.lowrank import Block
from hpc_fl.compression.tiles import Matrix, addmm, as_matrix, mm

_MAX_PERIOD: Final = 16
"""The largest number of equally shaped tensors in a repeated layer for which the repetition is detected."""


@dataclass(frozen=True)
class Batch:
    """Equally shaped blocks at a constant distance in the buffer, or some whole rows of one block.

    Attributes:
        start: The position of the first element in the buffer.
        rows: The rows of each matrix, or the length of each uncompressed block.
        columns: The columns of each matrix, or 0 for uncompressed blocks.
        count: The number of blocks.
        stride: The distance between the starts of consecutive blocks, in elements.
        index: The position of the first block among all blocks of its shape.
        first_row: The number of the block's rows that precede ``start``.
    """

    start: int
    rows: int
    columns: int
    count: int
    stride: int
    index: int
    first_row: int = 0

    def view(self, flat: Tensor, split: bool) -> Tensor:
        """Return the batch's elements of ``flat`` (n,) as a view of shape (count, rows, columns).

        A count of 1 and columns of 0 are omitted from the shape. If ``split``, the buffer may be on several
        devices, the count must be 1, and the view is flat.
        """
        if split:
            return flat[self.start : self.start + self.rows * (self.columns or 1)]
        if self.columns:
            shape = [self.rows, self.columns]
            strides = [self.columns, 1]
        else:
            shape = [self.rows]
            strides = [1]
        if self.count > 1:
            shape = [self.count, *shape]
            strides = [self.stride, *strides]
        return flat.as_strided(shape, strides, flat.storage_offset() + self.start)

    def matrices(self, view: Tensor, device: torch.device) -> Matrix:
        """Return a result of :meth:`view` as an operand for products with factors on ``device``."""
        return view if view.dim() > 1 else as_matrix(view, self.columns, device)

    def select(self, stacked: Tensor) -> Tensor:
        """Return the batch's entries of a tensor with one entry for each block of this shape."""
        return stacked[self.index : self.index + self.count] if self.count > 1 else stacked[self.index]

    def cut(self, count: int) -> Iterator["Batch"]:
        """Cut the batch into batches of at most ``count`` whole blocks."""
        for done in range(0, self.count, count):
            start = self.start + done * self.stride
            yield replace(self, start=start, count=min(count, self.count - done), index=self.index + done)

    def stripes(self, limit: int) -> Iterator["Batch"]:
        """Cut a batch of matrices into stripes of at most ``limit`` elements, but at least one row."""
        height = max(1, limit // self.columns)
        # A stripe is several whole matrices if they are small, and otherwise ``height`` rows of one.
        for part in self.cut(max(1, height // self.rows)):
            for row in range(0, self.rows, height):
                start = part.start + row * self.columns
                yield replace(part, start=start, rows=min(height, self.rows - row), first_row=row)


def batches_by_shape(blocks: Sequence[Block]) -> list[list[Batch]]:
    """Cover the blocks with few batches, and return a list of batches for each shape.

    A model that repeats a layer gets one batch for each tensor of the layer, whatever its depth.
    """
    starts: dict[tuple[int, int], list[int]] = {}
    for block in blocks:
        starts.setdefault((block.rows, block.columns), []).append(block.start)

    groups = []
    for (rows, columns), block_starts in starts.items():
        # A layer with p tensors of this shape puts every p-th block at a constant distance. Try each p.
        periods = range(1, min(len(block_starts), _MAX_PERIOD) + 1)
        fewest_runs = min((_progressions(block_starts, period) for period in periods), key=len)
        batches = []
        index = 0
        for run in fewest_runs:
            batches.append(Batch(run.start, rows, columns, len(run), run.step, index))
            index += len(run)
        groups.append(batches)
    return groups


def _progressions(starts: list[int], period: int) -> list[range]:
    """Cover ascending numbers with arithmetic progressions, each of which takes every ``period``-th one."""
    runs = []
    for phase in range(period):
        first, *others = starts[phase::period]
        run = range(first, first + 1)
        for start in others:
            # A run's second number sets its step, and any later number must continue that step.
            if len(run) == 1 or start == run[-1] + run.step:
                run = range(run.start, start + 1, start - run[-1])
            else:
                runs.append(run)
                run = range(start, start + 1)
        runs.append(run)
    return runs


def multiply(a: Matrix, b: Matrix, out: Matrix) -> None:
    """Compute ``out = a @ b`` for matrices, of which one may be tiled, or for batches of matrices."""
    if isinstance(a, Tensor) and isinstance(b, Tensor) and isinstance(out, Tensor) and out.dim() == 3:
        torch.bmm(a, b, out=out)
    else:
        mm(a, b, out)


def subtract_product(base: Matrix, a: Tensor, b: Tensor, out: Matrix, scale: float) -> None:
    """Compute ``out = scale * (base - a @ b)`` for matrices, which may be tiled, or for batches of them."""
    if isinstance(base, Tensor) and isinstance(out, Tensor) and out.dim() == 3:
        torch.baddbmm(base, a, b, beta=scale, alpha=-scale, out=out)
    else:
        addmm(base, a, b, out, beta=scale, alpha=-scale)


def transposed(matrices: Matrix) -> Matrix:
    """Return the transposed view of a matrix, or of each matrix of a batch."""
    return matrices.mT if isinstance(matrices, Tensor) else matrices.t()
