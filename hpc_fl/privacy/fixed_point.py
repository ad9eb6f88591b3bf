"""Float32 as integers whose sum over the ranks cannot wrap, several to a 32-bit word where they are short.

Each block of 256 numbers has a scale of its own: the largest magnitude of it on any rank, up to a power of
two, is the largest integer. Long integers are rounded to the nearest; those of few bits at random, so that
the sum is right in expectation (Alistarh et al.: QSGD, NIPS 2017).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

if TYPE_CHECKING:
    from hpc_fl.privacy.masks import Words  # needs the privacy extra

BLOCK: Final = 256
_AT_ONCE: Final = 1 << 16
"""Numbers that are worked on in the cache."""
_STEP: Final = np.float32(2.0**-16)
_NOTHING: Final = -90
"""The scale of a block of zeros, or of what is as good as that: float32 still holds its inverse."""
Floats = NDArray[np.float32]


class FixedPoint:
    """``bits`` of each number, or 32 less what the sum of so many ``ranks`` needs."""

    def __init__(self, bits: int, ranks: int) -> None:
        carry = (ranks - 1).bit_length()
        self.exact = bits == 32
        self.width = 32 if self.exact else bits + carry
        """Bits of a number in a word."""
        self.each = 32 // self.width
        """Numbers of a word."""
        self.largest = 2 ** (30 - carry) if self.exact else 2 ** (bits - 1) - 1

    def words(self, n: int) -> int:
        """How many hold ``n`` numbers."""
        return -(-n // self.each)

    def unit(self, bound: float) -> float:
        """How large an integer 1 becomes where the numbers of a block are up to ``bound``."""
        return float(np.ldexp(self.largest, -int(np.frexp(bound)[1])))

    def encode(
        self, x: Floats, exponents: NDArray[np.int8], first: int, random: np.random.Generator
    ) -> Words:
        """The words of the numbers ``x``, which are those from the ``first`` on, a multiple of ``each``."""
        scaled = np.empty_like(x)
        _times(x, self._scales(exponents, first, len(x), inverse=False), first, scaled)
        if self.exact:
            np.rint(scaled, out=scaled)
        else:
            scaled += np.frombuffer(random.bytes(2 * len(x)), np.uint16) * _STEP
            np.floor(scaled, out=scaled)
            np.minimum(scaled, self.largest, out=scaled)
        numbers = scaled.astype(np.int32).view(np.uint32)
        numbers += np.uint32(self.largest)  # so that none is below zero
        if self.each == 1:
            return numbers
        words = numbers[:: self.each].copy()
        for place in range(1, self.each):
            part = numbers[place :: self.each]
            words[: len(part)] |= part << np.uint32(place * self.width)
        return words

    def decode(self, words: Words, exponents: NDArray[np.int8], first: int, ranks: int, out: Floats) -> None:
        """Writes the sums of the numbers of so many ``ranks``, of which ``words`` are the sums, into ``out``
        from the ``first`` on; it may be the same memory where a word holds one number.
        """
        at_once, mask = _AT_ONCE // self.each, np.uint32(2**self.width - 1)
        numbers = np.empty(at_once * self.each, np.float32)
        for start in range(0, len(words), at_once):
            part, begin = words[start : start + at_once], first + start * self.each
            for place in range(self.each):
                one = part if self.each == 1 else part >> np.uint32(place * self.width) & mask
                sums = (one - np.uint32(ranks * self.largest)).view(np.int32)
                numbers[place :: self.each][: len(part)] = sums
            to = out[begin : begin + len(part) * self.each]
            _times(numbers[: len(to)], self._scales(exponents, begin, len(to), inverse=True), begin, to)

    def _scales(self, exponents: NDArray[np.int8], first: int, count: int, *, inverse: bool) -> Floats:
        """By block of so many numbers, what makes integers of them, or of integers the numbers."""
        powers = exponents[first // BLOCK : -(-(first + count) // BLOCK)].astype(np.int32) + 1
        scales = np.ldexp(1 / self.largest, powers) if inverse else np.ldexp(float(self.largest), -powers)
        return scales.astype(np.float32)


def _times(x: Floats, scales: Floats, first: int, out: Floats) -> None:
    """Each number by the scale of its block; ``x`` are those from the ``first`` on. Writes to ``out``."""
    head = min(-first % BLOCK, len(x))
    blocks, begun = (len(x) - head) // BLOCK, int(head > 0)
    end = head + blocks * BLOCK
    if head:
        np.multiply(x[:head], scales[0], out=out[:head])
    whole = out[head:end].reshape(-1, BLOCK)
    np.multiply(x[head:end].reshape(-1, BLOCK), scales[begun : begun + blocks, None], out=whole)
    if end < len(x):
        np.multiply(x[end:], scales[-1], out=out[end:])


def sum_as_floats(integers: Tensor, add: Callable[[Tensor], None], ranks: int) -> None:
    """Sum signed integers over the ranks exactly and in place, with a collective that only adds float32.

    Args:
        integers: A one-dimensional int32 or int64 tensor.
        add: Sums a float32 tensor over the ranks in place.
        ranks: The number of ranks. The integers are cut into digits whose sums stay below 2^24.
    """
    width = 24 - (ranks - 1).bit_length()
    shifts = torch.arange(0, 8 * integers.element_size(), width)[:, None]
    digits = (integers >> shifts & 2**width - 1).float()
    add(digits.view(-1))
    integers.copy_((digits.long() << shifts).sum(0))


def exponents_of(x: Floats) -> NDArray[np.int8]:
    """Of each block the power of two that its magnitudes are below, less 1."""
    return np.concatenate([*_largest(x), np.empty(0, np.int8)])


def _largest(x: Floats) -> Iterator[NDArray[np.int8]]:
    for start in range(0, len(x), _AT_ONCE):
        # Magnitudes are in the order of their bits, which are quicker to compare.
        magnitudes = x[start : start + _AT_ONCE].view(np.uint32) & np.uint32(0x7FFFFFFF)
        whole = len(magnitudes) // BLOCK * BLOCK
        largest = magnitudes[:whole].reshape(-1, BLOCK).max(1)
        if whole < len(magnitudes):
            largest = np.append(largest, magnitudes[whole:].max())
        exponents = np.frexp(largest.view(np.float32))[1] - 1
        yield np.where(largest > 0, exponents, _NOTHING).clip(_NOTHING, 127).astype(np.int8)
