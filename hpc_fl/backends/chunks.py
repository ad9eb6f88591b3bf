"""Kernels that take few elements out of each chunk of an update, in few bits each, and read them again.

Each function is the definition of its kernel: its arguments, what it does, and the same in NumPy.
"""

from typing import Annotated, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.backends.refusal import Refusal
from hpc_fl.backends.signature import MAX_N, Array, In, Kept, Number, Out, Residual, Sizes, Update
from hpc_fl.backends.sparse import corrected, largest

LONGEST: Final = 4096
"""The most elements of a chunk."""
_TURNS: Final = 2
"""How often levels and scale are fitted to each other: more gain less than 2%."""


def low_bits(size: int, keep: int) -> int:
    """The bits of a gap that travel as they are: of those that a Rice code may have, about the best for
    ``keep`` of ``size`` elements at random places.
    """
    return max(0, (size // keep).bit_length() - 2)


def sent(n: int, size: int, keep: int) -> int:
    """How many of n elements are taken."""
    return n // size * min(keep, size) + min(keep, n % size)


def code_bytes(n: int, size: int, keep: int, bits: int) -> int:
    """The bytes of their codes."""
    return -(-sent(n, size, keep) * (bits + low_bits(size, keep)) // 8)


def _chunks(size: Sizes) -> int:
    return -(-size["n"] // size["size"])


def _sent(size: Sizes) -> int:
    return sent(size["n"], size["size"], size["keep"])


def _code_bytes(size: Sizes) -> int:
    return code_bytes(size["n"], size["size"], size["keep"], size["bits"])


def _eights(most: int) -> Number:
    return Number(lambda x: 8 <= x <= most and x % 8 == 0, f"a multiple of 8 up to {most}")


ChunkSize = Annotated[int, _eights(LONGEST)]
ValueBits = Annotated[int, Number(lambda bits: 1 <= bits <= 8, "1 to 8")]


class ChunkKernels:
    """See :class:`hpc_fl.backends.backend.Backend` for what is common to all kernels."""

    def add_chunks(
        self,
        g: Update,
        e: Residual,
        c: Kept,
        size: ChunkSize,
        keep: ChunkSize,
        bits: ValueBits,
        codes: Annotated[Array, Out("uint8", _code_bytes)],
        scales: Annotated[Array, Out("float32", _chunks)],
        steps: Annotated[Array, Out("int32", _sent)],
    ) -> None:
        """Of each ``size`` elements of g + e, and of those left over, the ``keep`` largest magnitudes.

        What is 0 is not taken: elements past the chunk's end have their places where others are too few.

        An element's code has, from the lowest bit on, ``bits`` for its value (level, then sign), and the
        lowest bits of its gap, the number of elements since the one before it, or since the chunk's start:
        so many as :func:`low_bits` says. Codes follow each other without padding. ``steps``: 1 + the rest of
        the gap, for a unary code.

        Level l of 2^(bits-1) stands for scale * f, f = the l-th float from 1 on that has bits // 2 bits of
        mantissa: 1 and 1.5, of 4 bits 1, 1.25, ... 3.5. The nearest is taken, and the scale is that of the
        least squared error: first the smallest magnitude taken, then twice sum(\\|c\\| f) / sum(f^2), each
        summed by index in float64. ``c`` receives what is lost.
        """
        total, low = corrected(g, e), low_bits(size, keep)
        found, first = np.empty(len(steps), np.int64), 0
        for chunk, start in enumerate(range(0, len(total), size)):
            x = total[start : start + size]
            k = min(keep, len(x))
            taken = largest(x, k)
            taken = taken[x[taken] != 0]
            values, slot = x[taken], slice(first, first + k)
            scales[chunk] = scale = _fitted(np.abs(values), bits)
            level = _levels(np.abs(values), scale, bits)
            x[taken] -= np.copysign(_values(level, scale, bits), values)
            gaps = np.diff(np.append(taken, len(x) + np.arange(k - len(taken))), prepend=-1) - 1
            found[slot], steps[slot] = (gaps & (1 << low) - 1) << bits, (gaps >> low) + 1
            found[first : first + len(taken)] |= level | np.signbit(values).astype(np.int64) << (bits - 1)
            first = slot.stop
        codes[:] = np.packbits((found[:, None] >> np.arange(bits + low) & 1).reshape(-1), bitorder="little")
        if c is not None:
            c[:] = total

    def decode_chunks(
        self,
        codes: Annotated[Array, In("uint8", _code_bytes)],
        scales: Annotated[Array, In("float32", _chunks)],
        ones: Annotated[Array, In("int32", _sent)],
        n: Annotated[int, Number(lambda n: 0 <= n <= MAX_N, f"0 to {MAX_N}")],
        size: ChunkSize,
        keep: ChunkSize,
        bits: ValueBits,
        indices: Annotated[Array, Out("int32", _sent)],
        values: Annotated[Array, Out("float32", _sent)],
    ) -> None:
        """The inverse of :meth:`add_chunks` for n elements: which were taken, ascending, and their values.
        Those past the end of their chunk have the value 0.

        ``ones``, ascending from 0 or more: the sums of all steps up to each, less 1. Raises
        :class:`WireError`, with what the outputs hold undefined, where gaps lead further than they can.
        """
        low = low_bits(size, keep)
        planes = np.unpackbits(codes, count=len(ones) * (bits + low), bitorder="little")
        code = (planes.reshape(-1, bits + low).astype(np.int64) << np.arange(bits + low)).sum(1)
        gaps = (np.diff(ones.astype(np.int64), prepend=-1) - 1 << low) + (code >> bits)
        level, negative = code & (1 << (bits - 1)) - 1, code >> (bits - 1) & 1 == 1
        first = 0
        for chunk, start in enumerate(range(0, n, size)):
            length = min(size, n - start)
            slot = slice(first, first + min(keep, length))
            places = np.cumsum(gaps[slot] + 1) - 1
            if places[-1] >= length + len(places):
                raise Refusal.SPARSE_INDEX(n)
            size_of = np.where(places < length, _values(level[slot], scales[chunk], bits), np.float32(0))
            indices[slot], values[slot] = start + places, np.where(negative[slot], -size_of, size_of)
            first = slot.stop


def _fitted(magnitudes: NDArray[np.float32], bits: int) -> np.float32:
    """The scale of these magnitudes, 0 of none."""
    if not len(magnitudes):
        return np.float32(0)
    scale = magnitudes.min()
    for _ in range(_TURNS):
        f = _factors(_levels(magnitudes, scale, bits), bits).astype(np.float64)
        scale = np.float32(np.add.accumulate(magnitudes * f)[-1] / np.add.accumulate(f * f)[-1])
    return np.float32(scale)


def _levels(magnitudes: NDArray[np.float32], scale: np.float32, bits: int) -> NDArray[np.int64]:
    """The level nearest to each magnitude. With a scale of 0 all have the highest."""
    dropped = 23 - bits // 2
    with np.errstate(all="ignore"):
        key = ((magnitudes / scale).view(np.uint32) & np.uint32(0x7FFFFFFF)).astype(np.int64)
    nearest = (key + (1 << (dropped - 1)) >> dropped) - (127 << bits // 2)
    return np.asarray(np.clip(nearest, 0, 2 ** (bits - 1) - 1))


def _factors(level: NDArray[np.int64], bits: int) -> NDArray[np.float32]:
    """What levels stand for, in scales."""
    return (level + (127 << bits // 2) << 23 - bits // 2).astype(np.uint32).view(np.float32)


def _values(level: NDArray[np.int64], scale: np.float32, bits: int) -> NDArray[np.float32]:
    """What levels stand for, finite."""
    with np.errstate(over="ignore"):
        return np.asarray(np.minimum(_factors(level, bits) * scale, np.finfo(np.float32).max))
