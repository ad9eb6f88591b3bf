"""The PowerSGD codec: low-rank factors from one power iteration, warm-started from the previous round.

Vogels, Karimireddy, Jaggi: PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization,
NeurIPS 2019.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import prod
from typing import Final, Self

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.arrays import all_finite, as_array, as_tensor, move_like
from hpc_fl.compression.backends import Array
from hpc_fl.compression.codec import Codec, Inputs, Kept, encode_with_residual
from hpc_fl.compression.limits import MAX_META
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, require_values, validated_parts, validation_site
from hpc_fl.compression.specs import LowRankSpec
from hpc_fl.compression.tiles import Matrix, addmm, as_matrix, mm
from hpc_fl.core import rng
from hpc_fl.core.multidevice import MultiDeviceTensor, place_like
from hpc_fl.errors import CodecError, NotFiniteError

_STREAM: Final = 0x4C4F5752
_TINY: Final = torch.finfo(torch.float32).tiny
_LIMIT: Final = float(np.finfo(np.float32).max)
_START_SCALE: Final = 4096.0
"""The magnitude of the starting factors.

With it, a matrix whose later factors could overflow float32 already overflows in the first product, which is
checked before anything is summed.
"""


@dataclass(frozen=True)
class Block:
    """A range of the buffer: a matrix, or ``rows`` uncompressed elements if ``columns`` is 0."""

    start: int
    rows: int
    columns: int

    @property
    def size(self) -> int:
        return self.rows * max(self.columns, 1)

    def of(self, flat: Tensor) -> Tensor:
        """Return this block of ``flat`` (n,) as a view of shape (rows, columns) or (rows,)."""
        piece = flat[self.start : self.start + self.size]
        return piece.view(self.rows, self.columns) if self.columns else piece

    def matrix(self, flat: Tensor, device: torch.device) -> Matrix:
        """Return this block of ``flat``, on any devices, for products with factors on ``device``."""
        return as_matrix(flat[self.start : self.start + self.size], self.columns, device)

    def rank(self, rank: int) -> int:
        """Return ``rank`` limited to the block's dimensions, which is 0 for an uncompressed block."""
        return min(rank, self.rows, self.columns)

    def sent(self, rank: int) -> int:
        """Return the number of floats that are sent for this block."""
        return self.rank(rank) * (self.rows + self.columns) if self.columns else self.rows


@dataclass(frozen=True)
class LowRank(LowRankSpec, Codec):
    """PowerSGD compression, which sends each matrix as two low-rank factors P and Q.

    A tensor of shape (m, ...) is treated as a matrix with m rows. Vectors, and matrices whose factors would
    be no smaller, are sent uncompressed. The error-feedback state holds the residual and, as ``factors``, the
    Q factors that warm-start the next iteration.

    The payload has one float32 part with, for each block, either its values or the orthonormal P (m, r)
    followed by Q (q, r). A matrix decodes to P Q^T. The meta is (rank, rows, columns, rows, columns, ...).

    Attributes:
        rank: The rank of the factors, at least 1.
        shapes: The shapes of the tensors that make up the buffer, in order.
        seed: The seed of the initial Q factors.
        round_: The round, which also selects the initial factors. :meth:`at` sets it.

    Raises:
        CodecError: If ``rank`` is below 1, or ``shapes`` is empty, has a negative size or is too long.

    Example:
        >>> codec = LowRank(rank=4, shapes=((256, 128), (256,)))
    """

    shapes: tuple[tuple[int, ...], ...] = ()
    seed: int = 0
    round_: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.shapes or any(size < 0 for shape in self.shapes for size in shape):
            raise CodecError("lowrank: give the shapes of the tensors that make up the buffer")
        if 2 * len(self.blocks) > MAX_META:
            raise CodecError(f"lowrank: {len(self.blocks)} blocks, at most {MAX_META // 2} fit a payload")

    def at(self, round_: int, party_id: int) -> Self:
        # Without a warm start, a new random subspace each round finds what earlier ones missed.
        return replace(self, round_=round_)

    def contraction(self, n: int) -> float | None:
        """Return the smallest r/q of any matrix: the expected fraction that a random subspace captures."""
        self.check_size(n)
        fractions = (block.rank(self.rank) / block.columns for block in self.blocks if block.columns)
        return min(fractions, default=1.0)

    def nbytes(self, n: int) -> int:
        self.check_size(n)
        return 4 * sum(block.sent(self.rank) for block in self.blocks)

    keeps = ("residual", "factors")

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        old_factors = inputs.kept.get("factors")
        if old_factors is None:
            start = self.start(inputs.g)
        else:
            size = sum(block.columns * block.rank(self.rank) for block in self.blocks)
            if old_factors.size != size:
                raise CodecError(f"factors: {old_factors.size} floats kept, this codec has {size}")
            start = torch.empty(size, dtype=torch.float32, device=factor_device(inputs.g))
            # _factorise overwrites its start, and the old state must stay valid in case of an error.
            start.copy_(as_tensor(old_factors))
        return encode_with_residual(inputs, self, lambda g: self._factorise(g, start)), {"factors": start}

    def _factorise(self, g: Array, factors: Tensor) -> Payload:
        """Return the payload of ``g``, starting from ``factors`` and overwriting them for the next round."""
        self.check_size(g.size)
        flat = as_tensor(g)
        offset = 0
        sent = torch.empty(self.nbytes(g.size) // 4, dtype=torch.float32, device=factors.device)
        for block, piece in zip(self.blocks, _cut(sent, self.blocks, self.rank), strict=True):
            if not block.columns:
                piece.copy_(block.of(flat))
                continue
            r = block.rank(self.rank)
            size = block.columns * r
            start = factors[offset : offset + size].view(block.columns, r)
            _iterate(block.matrix(flat, sent.device), start, *_factors(piece, block, r))
            offset += size

        meta = (self.rank, *(size for block in self.blocks for size in (block.rows, block.columns)))
        payload = Payload(self.id, g.size, (move_like(as_array(sent), g),), meta)
        if not _representable(sent, self.blocks, self.rank):
            raise NotFiniteError("the update is too close to the limit of float32 for its factors")
        return payload

    def start(self, like: Array) -> Tensor:
        """Return all Q factors of the first round, which are identical on every rank.

        The factors are on the device of ``like``, or on the host if ``like`` is split across devices.
        """
        round_key = (self.round_,) if self.round_ else ()
        drawn = [
            rng.normal(
                rng.key(self.seed, _STREAM, index, *round_key),
                np.arange(block.columns),
                block.rank(self.rank),
            ).reshape(-1)
            for index, block in enumerate(self.blocks)
            if block.columns
        ]
        start = np.concatenate(drawn) if drawn else np.empty(0, np.float32)
        return torch.from_numpy(start).mul_(_START_SCALE).to(factor_device(like))

    @cached_property
    def blocks(self) -> tuple[Block, ...]:
        """The buffer's blocks in order. Adjacent uncompressed tensors are merged into one block."""
        blocks: list[Block] = []
        start = 0
        for shape in self.shapes:
            if not prod(shape):
                continue
            if len(shape) > 1:
                rows, columns = shape[0], prod(shape[1:])
            else:
                rows, columns = prod(shape), 0

            block = Block(start, rows, columns)
            if block.sent(self.rank) >= block.size:  # Factors would save nothing.
                block = Block(start, block.size, 0)
            if not block.columns and blocks and not blocks[-1].columns:
                previous = blocks.pop()
                block = Block(previous.start, previous.rows + block.rows, 0)
            blocks.append(block)
            start += prod(shape)
        return tuple(blocks)

    @cached_property
    def _size(self) -> int:
        return sum(map(prod, self.shapes))

    def check_size(self, n: int) -> None:
        """Raise :class:`CodecError` unless the shapes have ``n`` elements in total."""
        if self._size != n:
            raise CodecError(f"lowrank: the shapes have {self._size} elements, the buffer has {n}")

    @staticmethod
    def read(payload: Payload, like: Array) -> Reading:
        # An empty meta gives the rank 0, which is refused below.
        rank, *sizes = payload.meta or (0,)
        valid = rank > 0 and len(sizes) % 2 == 0 and all(rows > 0 for rows in sizes[::2])
        require(valid, payload, "rank, then rows and columns of each block expected as meta")
        blocks = tuple(_blocks_of(sizes))
        require(sum(block.size for block in blocks) == payload.n, payload, "blocks do not make up the buffer")

        (part,) = validated_parts(
            payload, validation_site(payload, like), ("float32", sum(block.sent(rank) for block in blocks))
        )
        require_values(part, payload)
        sent = as_tensor(part)
        require(_representable(sent, blocks, rank), payload, "factors are too large")
        sent = sent.to(factor_device(like))

        def add(weight: float, out: Array) -> None:
            flat = as_tensor(out)
            for block, piece in zip(blocks, _cut(sent, blocks, rank), strict=True):
                if block.columns:
                    left, right = _factors(piece, block, block.rank(rank))
                    matrix = block.matrix(flat, sent.device)
                    addmm(matrix, left, right.t(), matrix, alpha=weight)
                else:
                    target = block.of(flat)
                    target.add_(place_like(piece, target), alpha=weight)

        return Reading(add)


def factor_device(buffer: Array) -> torch.device:
    """Return the device for the factors of a buffer: its own, or the host if it is split across devices."""
    if isinstance(buffer, np.ndarray):
        return torch.device("cpu")
    tensor = as_tensor(buffer)
    if isinstance(tensor, MultiDeviceTensor):
        return torch.device("cpu")
    return tensor.device


def _iterate(matrix: Matrix, start: Tensor, left: Tensor, right: Tensor) -> None:
    """Run one power iteration: left = orthonormal(matrix @ start), right = matrix^T @ left.

    ``start`` becomes ``right``, rescaled so that it neither overflows nor underflows over the rounds. A zero
    matrix leaves ``start`` unchanged, because zeros would be a useless warm start.
    """
    image = torch.empty_like(left)
    mm(matrix, start, image)
    if not all_finite(image):
        raise NotFiniteError("the update is too close to the limit of float32 for its factors")
    left.copy_(orthonormal(image))
    mm(matrix.t(), left, right)
    start_from(right, start)


def orthonormal(image: Tensor) -> Tensor:
    """Return an orthonormal basis of the columns of each matrix of ``image`` (..., m, r), at any scale."""
    basis: Tensor = torch.linalg.qr(image / _largest(image).clamp_min_(_TINY)).Q
    return basis


def start_from(right: Tensor, start: Tensor) -> None:
    """Overwrite each matrix of the warm start with the rescaled one of ``right``, unless that is zero."""
    largest = _largest(right)
    scaled = (right / largest.clamp_min(_TINY)).mul_(_START_SCALE)
    torch.addcmul(scaled, start, largest == 0, out=start)  # Where largest is 0, so is scaled.


def _largest(matrices: Tensor) -> Tensor:
    """Return the largest magnitude (..., 1, 1) of each matrix."""
    return matrices.abs().amax((-2, -1), keepdim=True)


def _cut(sent: Tensor, blocks: Sequence[Block], rank: int) -> Sequence[Tensor]:
    """Split the payload's floats into one view per block."""
    return torch.split(sent, [block.sent(rank) for block in blocks])


def _factors(piece: Tensor, block: Block, r: int) -> tuple[Tensor, Tensor]:
    """Return the views P (rows, r) and Q (columns, r) of a block's floats."""
    cut = block.rows * r
    return piece[:cut].view(block.rows, r), piece[cut:].view(block.columns, r)


def _blocks_of(sizes: Sequence[int]) -> Iterator[Block]:
    """Yield the consecutive blocks of a payload's meta: rows, columns, rows, columns, and so on."""
    start = 0
    for rows, columns in zip(sizes[::2], sizes[1::2], strict=True):
        block = Block(start, rows, columns)
        start += block.size
        yield block


def _representable(sent: Tensor, blocks: Sequence[Block], rank: int) -> bool:
    """Return whether every product of factors is certain to be finite in float32."""
    for block, piece in zip(blocks, _cut(sent, blocks, rank), strict=True):
        r = block.rank(rank)
        if block.columns:
            left_max, right_max = (float(factor.abs().max()) for factor in _factors(piece, block, r))
            # An element of P Q^T is a sum of r products.
            if not left_max * right_max * r < _LIMIT:
                return False
    return True
