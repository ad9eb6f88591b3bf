"""Fixed-point encoding of float32 values, whose integer sum over the ranks cannot overflow.

Each block of 256 values has its own scale, which maps its largest magnitude on any rank, rounded up to a
power of two, to the largest integer. 32-bit integers are rounded to the nearest. Shorter ones are packed
into 32-bit words and rounded stochastically, so that the sum is unbiased (Alistarh et al.: QSGD, NIPS 2017).

With w words, word i holds the values i, i + w, i + 2w and so on, from its lowest field to its highest. Each
field of consecutive words therefore holds consecutive values, which the kernels convert in one vector loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.compression.backends import cpu
from hpc_fl.compression.backends.fixed_point import BLOCK, NOT_FINITE, ZERO_EXPONENT, blocks_of
from hpc_fl.core.arithmetic import ceil_div

if TYPE_CHECKING:
    from hpc_fl.privacy.masks import Words  # needs the privacy extra

__all__ = [
    "BLOCK",
    "NOT_FINITE",
    "FixedPoint",
    "Floats",
    "exponents_of",
    "largest_exponents",
    "sum_as_floats",
    "uniform_exponents",
]

Floats = NDArray[np.float32]


class FixedPoint:
    """Converts between float32 values and fixed-point integers that are packed into 32-bit words.

    Args:
        bits: The width of each value. With 32, a value gets the bits that the carries of the sum leave.
        ranks: The most terms in a sum.
    """

    def __init__(self, bits: int, ranks: int) -> None:
        carry_bits = (ranks - 1).bit_length()
        self.exact = bits == 32
        self.width = 32 if self.exact else bits + carry_bits
        """The bits that a value takes in a word, including room for carries."""
        self.each = 32 // self.width
        """The number of values in a word."""
        self.largest = 2 ** (30 - carry_bits) if self.exact else 2 ** (bits - 1) - 1
        """The integer to which a block's bound is scaled. Encoding adds it, so that no field is negative."""

        # The tables have an entry for each int8 exponent e, whose block has magnitudes below 2^(e + 1).
        powers = np.arange(-128, 128).clip(ZERO_EXPONENT) + 1
        self._scales = np.ldexp(float(self.largest), -powers).astype(np.float32)
        with np.errstate(over="ignore"):  # Only with 2 bits, for the highest exponent.
            self._inverse_scales = np.ldexp(1 / self.largest, powers).astype(np.float32)

    def words(self, n: int) -> int:
        """Return the number of 32-bit words that hold ``n`` values."""
        return ceil_div(n, self.each)

    def fields(self, n: int, first: int, count: int) -> Iterator[tuple[int, slice]]:
        """Yield the lowest bit and the values of each field of ``count`` words from word ``first``.

        The buffer has ``n`` values. The last words may lack their highest fields.
        """
        for place in range(self.each):
            start = first + place * self.words(n)
            if start < n:
                yield place * self.width, slice(start, min(start + count, n))

    def encode(
        self,
        x: Floats,
        exponents: NDArray[np.int8],
        first: int,
        random: np.random.Generator,
        out: Words | None = None,
    ) -> Words:
        """Scale, round and pack the values of some words.

        Args:
            x: The whole buffer.
            exponents: The exponent of each block of the buffer; see :func:`exponents_of`.
            first: The position of the first word.
            random: The generator of the key for stochastic rounding.
            out: Receives the words, or None for a new array of all words from ``first``. It may share memory
                with its values if a word holds one value.

        Returns:
            The words.
        """
        x = np.ascontiguousarray(x)
        words = np.empty(self.words(len(x)) - first, np.uint32) if out is None else out
        # The key 0 makes the kernel round to the nearest integer.
        key = 0 if self.exact else int(random.integers(1, 2**64, dtype=np.uint64))
        for shift, part in self.fields(len(x), first, len(words)):
            values = x[part]
            grid = part.start, exponents[blocks_of(part.start, len(values))], self._scales
            cpu().encode_fixed(values, *grid, self.largest, key, shift, words[: len(values)])
        return words

    def decode(self, words: Words, exponents: NDArray[np.int8], first: int, ranks: int, out: Floats) -> None:
        """Convert a sum of encoded words back to float32.

        Args:
            words: The sum of the results of :meth:`encode`.
            exponents: The exponent of each block of the whole buffer.
            first: The position of the first word.
            ranks: The number of terms in the sum.
            out: The whole buffer, of which the values of these words are written. It may share memory with
                ``words`` if a word holds one value.
        """
        # Each term was encoded with the offset `largest`.
        offset = ranks * self.largest % 2**32
        width = 32 if self.each == 1 else self.width
        for shift, part in self.fields(len(out), first, len(words)):
            values = out[part]
            grid = part.start, exponents[blocks_of(part.start, len(values))], self._inverse_scales
            cpu().decode_fixed(words[: len(values)], *grid, offset, shift, width, values)


def sum_as_floats(integers: Tensor, add: Callable[[Tensor], None], ranks: int) -> None:
    """Sum signed integers over the ranks exactly and in place, with a collective that only adds float32.

    Args:
        integers: A one-dimensional int32 or int64 tensor.
        add: Sums a float32 tensor over the ranks in place.
        ranks: The number of ranks. The integers are cut into digits whose sums stay below 2^24.
    """
    width = 24 - (ranks - 1).bit_length()
    shifts = torch.arange(0, 8 * integers.element_size(), width)[:, None]
    digits = ((integers >> shifts) & (2**width - 1)).float()  # (digits, integers)
    add(digits.view(-1))
    integers.copy_((digits.long() << shifts).sum(0))


def exponents_of(x: Floats) -> NDArray[np.int8]:
    """Return, for each block of 256 values, the binary exponent of its largest magnitude, rounded down."""
    exponents = np.empty(ceil_div(len(x), BLOCK), np.int8)
    cpu().block_exponents(np.ascontiguousarray(x), exponents)
    return exponents


def uniform_exponents(bound: float, n: int) -> NDArray[np.int8]:
    """Return the result of :func:`exponents_of` for ``n`` values that all equal ``bound``."""
    return exponents_of(np.full(1, bound, np.float32)).repeat(ceil_div(n, BLOCK))


def largest_exponents(
    exponents: NDArray[np.int8], maximum: Callable[[NDArray[np.uint8]], NDArray[np.uint8]]
) -> NDArray[np.int8]:
    """Return the largest exponents of all ranks, given a collective ``maximum``. NOT_FINITE exceeds all."""
    # The collective takes uint8. Subtracting the lowest exponent wraps NOT_FINITE (-128) round to the top.
    lowest = np.int8(ZERO_EXPONENT)
    return maximum((exponents - lowest).view(np.uint8)).view(np.int8) + lowest
