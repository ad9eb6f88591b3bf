"""Discrete Gaussian noise, keyed by the operating system's random source.

Canonne, Kamath, Steinke: The Discrete Gaussian for Differential Privacy, NeurIPS 2020, algorithm 3: rejection
sampling from a discrete Laplace distribution. Probabilities are computed in float64.
"""

from __future__ import annotations

import secrets
from math import floor
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.privacy.masks import KeyStream

_CHUNK: Final = 1 << 14
"""The number of 64-bit words that are drawn and processed at once, so that they stay in cache."""
_ACCEPTED: Final = 0.7
"""A little less than the share of proposals that are accepted when the standard deviation is large."""


class Uniform:
    """A stream of cryptographically secure numbers in the interval (0, 1].

    Args:
        key: The 32-byte AES key. None draws one from the operating system.
    """

    def __init__(self, key: bytes | None = None) -> None:
        self._stream = KeyStream(key or secrets.token_bytes(32))
        self._next = 0

    def __call__(self, count: int) -> NDArray[np.float64]:
        """Return the next ``count`` numbers."""
        return _unit_interval(self.words(count))

    def words(self, count: int) -> NDArray[np.uint64]:
        """Return the next ``count`` 64-bit words."""
        words = np.empty(count, np.uint64)
        for start in range(0, count, _CHUNK):
            part = words[start : start + _CHUNK].view(np.uint32)
            part[:] = self._stream.words(self._next, len(part))
            self._next += len(part)
        return words


def _unit_interval(words: NDArray[np.uint64]) -> NDArray[np.float64]:
    """Map the upper 63 bits to (0, 1]. Small results keep more than 53 bits, which resolves the tails."""
    numbers = (words >> np.uint64(1)).view(np.int64).astype(np.float64)
    numbers += 0.5
    numbers *= 2.0**-63
    return numbers


def discrete_gaussian(deviation: float, count: int) -> NDArray[np.int64]:
    """Return ``count`` integers x with probabilities proportional to exp(-x^2 / (2 deviation^2))."""
    samples = np.empty(count, np.int64)
    filled = 0
    uniform = Uniform()
    scale = floor(deviation) + 1.0
    while filled < count:
        # Propose a few more than are likely to be needed. The surplus is dropped.
        size = min(_CHUNK, int((count - filled) / _ACCEPTED) + 16)
        # A word makes one Laplace proposal: the upper 63 bits its magnitude, and the lowest bit its sign.
        words = uniform.words(size)
        magnitudes = np.floor(-scale * np.log(_unit_interval(words)))
        negative = (words & np.uint64(1)).view(np.int64)
        # A proposal x is accepted with probability exp(-(|x| - deviation^2 / scale)^2 / (2 deviation^2)).
        acceptance = np.exp((magnitudes - deviation**2 / scale) ** 2 * (-0.5 / deviation**2))
        # Negative zeros are rejected, or zero would be drawn twice as often.
        accepted = (uniform(size) < acceptance) & (magnitudes >= negative)
        values = np.compress(accepted, magnitudes.astype(np.int64) * (1 - 2 * negative))[: count - filled]
        samples[filled : filled + len(values)] = values
        filled += len(values)
    return samples
