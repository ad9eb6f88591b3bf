"""Counter-based randomness of a run: any party's order of samples, in any round, without a history.

A stream is named by integers (run seed, purpose, round, party, ...). What a party draws depends on its name
alone: not on the rank that hosts it, the order of training, or how many parties are trained at once.
"""

from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.rng import columns_of


class Stream(IntEnum):
    """The purpose of a random stream, which is part of its key."""

    MODEL = 1
    PARTITION = 2
    COHORT = 3
    ORDER = 4
    LOCAL = 5
    START = 6
    DISTIL = 7
    SELECTION = 8
    AUGMENT = 9
    STRAGGLE = 10
    PACE = 11
    BUCKETS = 12
    EVALUATION = 13
    SERVER = 14


def permutations(keys: NDArray[np.uint64], counts: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return a random order in each row: row i starts with a permutation of 0 .. counts[i]-1.

    ``keys`` and ``counts`` have shape (R,), and the result has shape (R, max(counts)). The columns past
    counts[i] hold the remaining numbers in increasing order. Row i depends on keys[i] and counts[i] alone.
    """
    lengths = set(counts.tolist())
    width = max(lengths, default=0)
    # One bit is given up to sort the filler behind every drawn number, whatever its hash.
    draws = columns_of(keys, width)
    draws >>= np.uint64(1)
    if len(lengths) > 1:
        draws[np.arange(width) >= counts[:, None]] = np.iinfo(np.uint64).max
    return draws.argsort(axis=1, kind="stable")
