"""Counter-based random numbers: each is a function of a key and a position, so any subset can be drawn.

All arithmetic before the final scaling is on integers, so the results are bitwise identical on every machine
and instruction set. The hash is the output function of SplitMix64 (Steele, Lea, Flood: Fast Splittable
Pseudorandom Number Generators, OOPSLA 2014).
"""

from functools import lru_cache
from threading import RLock
from typing import Final

import numpy as np
import numpy.typing as npt

Words = npt.NDArray[np.uint64]
Int64Array = npt.NDArray[np.int64]
Float32Array = npt.NDArray[np.float32]

GLOBAL_GENERATORS: Final = RLock()
"""Held while set-up code seeds or restores the global generators, which all threads of a process share."""

_GOLDEN: Final = 0x9E3779B97F4A7C15
_MASK: Final = 0xFFFFFFFFFFFFFFFF
_STEP: Final = np.uint64(_GOLDEN)
_MIX: Final = ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB))
_MIX_ARRAYS: Final = tuple((np.array(shift, np.uint64), np.array(by, np.uint64)) for shift, by in _MIX)
_LAST_SHIFT: Final = np.array(31, np.uint64)
"""The hash's constants as arrays, because NumPy would convert scalars in every operation."""
_PAIRS: Final = np.uint64(0x0000FFFF0000FFFF)
_LOW: Final = np.uint64(0xFFFFFFFF)


def key(*names: int) -> int:
    """Hash a sequence of integers, such as (seed, round, party), into the 64-bit key of a random stream."""
    state = 0
    for name in names:
        state = (state + _GOLDEN + (name & _MASK)) & _MASK
        for shift, factor in _MIX:
            state = ((state ^ (state >> shift)) * factor) & _MASK
        state ^= state >> 31
    return state


def extend_keys(keys: Words, names: Int64Array) -> Words:
    """Return ``key(*prefix, name)`` elementwise, given ``keys`` = ``key(*prefix)``; the arrays broadcast."""
    return mix_in_place(keys + _STEP + names.astype(np.uint64))


def mix(z: Words) -> Words:
    """Return the SplitMix64 hash of each element as a new array."""
    return mix_in_place(z.copy())


def mix_in_place(z: Words) -> Words:
    """Replace each element of ``z`` with its SplitMix64 hash, and return ``z``."""
    for shift, factor in _MIX_ARRAYS:
        z ^= z >> shift
        z *= factor
    z ^= z >> _LAST_SHIFT
    return z


def words(stream: int, rows: Int64Array, columns: int) -> Words:
    """Return uniform random uint64 of shape (len(rows), columns): the given rows of the keyed ``stream``."""
    start = mix((rows.astype(np.uint64) + np.uint64(1)) * _STEP + np.uint64(stream))
    return columns_of(start, columns)


def columns_of(keys: Words, columns: int) -> Words:
    """Return uniform random uint64 of shape (len(keys), columns); row i depends only on ``keys[i]``."""
    return mix_in_place(keys[:, None] + _offsets(columns))


@lru_cache(maxsize=16)
def _offsets(columns: int) -> Words:
    return np.arange(1, columns + 1, dtype=np.uint64) * _STEP


def below(bound: int, stream: int, rows: Int64Array, columns: int) -> Int64Array:
    """Return uniform random integers in [0, bound) of shape (len(rows), columns), for bound < 2^32."""
    # high / 2^32 is uniform in [0, 1), and the result is floor(bound * high / 2^32).
    high = words(stream, rows, columns) >> np.uint64(32)
    return ((high * np.uint64(bound)) >> np.uint64(32)).astype(np.int64)


def normal(stream: int, rows: Int64Array, columns: int) -> Float32Array:
    """Return approximately standard normal float32 numbers of shape (len(rows), columns).

    Each is the scaled sum of four uniform 16-bit numbers (the Irwin-Hall distribution). It has mean 0 and
    variance 1, is close to a Gaussian within three standard deviations, and never exceeds 3.47 in magnitude.
    """
    bits = words(stream, rows, columns)
    # Add a word's four 16-bit numbers: first two in each 32-bit half, and then the halves.
    sums = bits & _PAIRS
    bits >>= np.uint64(16)
    bits &= _PAIRS
    sums += bits
    sums += sums >> np.uint64(32)
    sums &= _LOW

    # One 16-bit number has the mean 65535 / 2 and the variance (65536^2 - 1) / 12.
    variance = 4 * (65536.0**2 - 1) / 12
    # The sums stay below 2^18, so that these float32 are exact.
    result: Float32Array = sums.astype(np.uint32).astype(np.float32)
    result -= np.float32(2 * 65535)
    result *= np.float32(variance**-0.5)
    return result
