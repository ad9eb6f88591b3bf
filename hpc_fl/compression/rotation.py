"""A random rotation of a buffer that all ranks derive from the same numbers."""

from __future__ import annotations

from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.arrays import as_array, as_tensor, move_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.backends.rotation import SIGN_BYTES, factors_of
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK
from hpc_fl.compression.reading import Reading
from hpc_fl.core.multidevice.tensor import gather


def random_flips(*key: int) -> Array:
    """Return the signs of a rotation, as the kernels take them, in host memory."""
    return np.frombuffer(np.random.default_rng(key).bytes(SIGN_BYTES), np.uint8)


class Rotation:
    """Rotates each block of 256 elements, so that large and small values share every coordinate.

    The elements after the last whole block are rotated with those before them, in a second, overlapping
    block. A buffer of fewer than 256 elements is covered by two shorter blocks in that way.

    Args:
        n: The length of the buffers.
        key: Selects the signs.

    Attributes:
        flips: The signs, as the kernels take them.
        tail: The start of the overlapping blocks, or n. The kernels' whole blocks cover all before it.
    """

    def __init__(self, n: int, key: int) -> None:
        self.flips = random_flips(key)
        largest_power_of_two = 1 << max(0, n.bit_length() - 1)
        self._size = size = min(ROTATED_BLOCK, largest_power_of_two)

        # The kernel does not cover these two blocks, so a matrix product rotates them.
        first_block = [slice(0, size)] if 0 < n < ROTATED_BLOCK else []
        last_block = [slice(n - size, n)] if n % size else []
        self._ends = first_block + last_block
        self.tail = max(0, n // ROTATED_BLOCK - 1) * ROTATED_BLOCK if self._ends else n

    def rotated(self, x: Tensor) -> Tensor:
        """Return the rotation of ``x`` (n,) as a new tensor."""
        out = torch.empty_like(x)
        array = as_array(x)
        backend_of(array).rotate_blocks(array, move_like(self.flips, array), 0, as_array(out))
        for end in self._ends:
            self._multiply(out[end], self._matrix)
        return out

    def undo(self, array: Array, start: int = 0) -> None:
        """Rotate a buffer back in place, or its end from ``start``, which must cut through no block."""
        for end in reversed(self._ends):
            self._multiply(as_tensor(array)[end.start - start : end.stop - start], self._matrix.T)
        backend_of(array).rotate_blocks(array, move_like(self.flips, array), 1, array)

    def rotated_back(self, reading: Reading, like: Tensor) -> Reading:
        """Return a reading of the buffer whose rotation ``reading`` decodes to. It holds one (n,) tensor."""
        dense = torch.empty_like(like)
        array = as_array(dense)
        reading.into(array)
        self.undo(array)

        def add(weight: float, out: Array) -> None:
            as_tensor(out).add_(dense, alpha=weight)

        return Reading(add)

    @cached_property
    def _matrix(self) -> Tensor:
        """The orthogonal matrix of the blocks that the kernel does not cover."""
        # Sylvester's construction doubles the matrix until it has the block's size.
        hadamard = np.ones((1, 1))
        while len(hadamard) < self._size:
            hadamard = np.block([[hadamard, hadamard], [hadamard, -hadamard]])
        return torch.from_numpy(hadamard * np.sign(factors_of(self.flips)[: self._size]) / self._size**0.5)

    @staticmethod
    def _multiply(block: Tensor, matrix: Tensor) -> None:
        # In float64, because a float32 product may be set to use TF32's 10 bits.
        block.copy_((matrix.to(block.device) @ gather(block, block.device).double()).float())
