"""The memory of PowerSGD's factors and all views of it, which are created once and reused by every call.

Factors are held transposed, (r, m) and (r, q): MKL multiplies C^T by a thin P ten times slower than P^T by C.
Factors of equal shape are adjacent. Their order depends only on the shapes, so it is equal on all ranks.
"""

from math import prod
from typing import Final

import torch
from torch import Tensor

from hpc_fl.collectives.lowrank_batches import Batch, batches_by_shape
from hpc_fl.compression.lowrank import LowRank

_STRIPE: Final = 1 << 19
"""Elements that a CPU corrects and multiplies while they are in the cache."""


class Plan:
    """The batches in which a buffer is processed.

    Args:
        codec: The rank and the shapes.
        device: The device of the factors.
        split: Whether the buffer is split across devices, which rules out strided views.

    Attributes:
        matrices: The batches of matrices, each with the number of its shape.
        stripes: The same matrices in cache-sized pieces. A GPU takes whole batches.
        vectors: The batches of uncompressed blocks, each with the number of its shape.
        left_shapes: For each shape of matrix, the shape (count, r, m) of its stacked P factors.
        right_shapes: For each shape of matrix, the shape (count, r, q) of its stacked Q factors.
        vector_shapes: For each length of uncompressed block, the shape (count, length).
    """

    def __init__(self, codec: LowRank, device: torch.device, split: bool) -> None:
        self.device = device
        self.split = split
        self.matrices: list[tuple[int, Batch]] = []
        self.vectors: list[tuple[int, Batch]] = []
        self.left_shapes: list[tuple[int, ...]] = []
        self.right_shapes: list[tuple[int, ...]] = []
        self.vector_shapes: list[tuple[int, ...]] = []
        for group in batches_by_shape(codec.blocks):
            count = sum(batch.count for batch in group)
            rows = group[0].rows
            columns = group[0].columns
            batches = [single for batch in group for single in batch.cut(1)] if split else group
            if columns:
                self.matrices += [(len(self.left_shapes), batch) for batch in batches]
                self.left_shapes.append((count, min(codec.rank, rows, columns), rows))
                self.right_shapes.append((count, min(codec.rank, rows, columns), columns))
            else:
                self.vectors += [(len(self.vector_shapes), batch) for batch in batches]
                self.vector_shapes.append((count, rows))

        self.stripes = self.matrices
        if device.type == "cpu" and not split:
            self.stripes = [
                (shape_id, stripe) for shape_id, batch in self.matrices for stripe in batch.stripes(_STRIPE)
            ]

    def views(self, flat: Tensor) -> list[Tensor]:
        """Return each stripe's view of a buffer (n,)."""
        return [stripe.view(flat, self.split) for _, stripe in self.stripes]


class LeftFactors:
    """The P factors of all matrices, followed by the uncompressed blocks, in the one tensor ``flat``.

    All other attributes are views of ``flat``. ``by_shape``, ``by_batch``, ``by_stripe`` and ``vectors`` have
    one for each entry of the plan's ``left_shapes``, ``matrices``, ``stripes`` and ``vectors``.
    """

    def __init__(self, plan: Plan) -> None:
        self.flat, stacks = _allocate(plan.left_shapes + plan.vector_shapes, plan.device)
        self.by_shape = stacks[: len(plan.left_shapes)]
        vectors = stacks[len(plan.left_shapes) :]
        self.by_batch = _select(plan.matrices, self.by_shape)
        # A stripe's rows of a matrix are a range of the last dimension of its transposed factor (r, m).
        self.by_stripe = [
            stripe.select(self.by_shape[shape_id]).narrow(-1, stripe.first_row, stripe.rows)
            for shape_id, stripe in plan.stripes
        ]
        self.transposed_by_stripe = [left.mT for left in self.by_stripe]
        self.vectors = _select(plan.vectors, vectors)
        self.uncompressed = self.flat[sum(map(prod, plan.left_shapes)) :]


class RightFactors:
    """The Q factors of all matrices in the one tensor ``flat``."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self.flat, self.by_shape = _allocate(plan.right_shapes, plan.device)
        self.by_batch = _select(plan.matrices, self.by_shape)
        self.by_stripe = _select(plan.stripes, self.by_shape)

    def by_matrix(self) -> list[Tensor]:
        """Return each matrix's factor (r, q) as a view, in the order of the buffer."""
        singles = [(shape_id, single) for shape_id, batch in self._plan.matrices for single in batch.cut(1)]
        return _select(sorted(singles, key=lambda entry: entry[1].start), self.by_shape)


class SentFactors:
    """A rank's factors of one call: the common P and the rank's own Q.

    While ``pending``, their product has yet to be subtracted from the stored buffer to give the residual.
    """

    def __init__(self, plan: Plan) -> None:
        self.left = LeftFactors(plan)
        self.right = RightFactors(plan)
        self.pending = False


class Workspace:
    """A plan with all factors that its calls need.

    Attributes:
        plan: The batches.
        start: The Q factors that start the next power iteration.
        right_sum: The sum of the ranks' Q factors.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.start = RightFactors(plan)
        self.right_sum = RightFactors(plan)
        self._starts = self.start.by_matrix()
        self._sent: list[SentFactors] = []

    def spare(self, in_use: SentFactors | None) -> SentFactors:
        """Return factors that a call may overwrite without changing ``in_use``."""
        for factors in self._sent:
            if factors is not in_use:
                return factors
        self._sent.append(SentFactors(self.plan))
        return self._sent[-1]

    def save_start(self) -> Tensor:
        """Return a flat copy of the warm start, with each matrix's factor (r, q) in the buffer's order."""
        return torch.cat([start.view(-1) for start in self._starts]) if self._starts else self.start.flat

    def load_start(self, flat: Tensor, *, transposed: bool = False) -> None:
        """Set the warm start from a result of :meth:`save_start`, or from ``transposed`` (q, r) factors."""
        flat = flat.to(self.plan.device)
        offset = 0
        for start in self._starts:
            target = start.t() if transposed else start
            target.copy_(flat[offset : offset + start.numel()].view(target.shape))
            offset += start.numel()


def _allocate(shapes: list[tuple[int, ...]], device: torch.device) -> tuple[Tensor, list[Tensor]]:
    """Return one flat tensor, and consecutive views of it with the given shapes."""
    flat = torch.empty(sum(map(prod, shapes)), dtype=torch.float32, device=device)
    views = []
    offset = 0
    for shape in shapes:
        views.append(flat[offset : offset + prod(shape)].view(shape))
        offset += prod(shape)
    return flat, views


def _select(batches: list[tuple[int, Batch]], stacks: list[Tensor]) -> list[Tensor]:
    """Return each batch's entries of the stacked tensors of its shape."""
    return [batch.select(stacks[shape_id]) for shape_id, batch in batches]
