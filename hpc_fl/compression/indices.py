"""Encoding of a sparse payload's indices in the smallest of three formats.

::

    plain   int32 each                                     4k bytes
    mask    one bit for each of the n elements             ceil(n / 8)
    gaps    differences less 1, 7 bits a byte (LEB128)     k, and 1 more for each gap of 128 or more, ...

The meta names the format. Gaps win below about k = n/8, the mask above (Elias codes, as in QSGD or
STC, would save at most a few bits an index more and decode bit by bit).
"""

import math
from functools import lru_cache
from itertools import accumulate
from typing import Final

import numpy as np

from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import require
from hpc_fl.errors import WireError

PLAIN: Final = 0
MASK: Final = 1
GAPS: Final = 2
_STEPS: Final = (2**7, 2**14 - 2**7, 2**21 - 2**14, 2**28 - 2**21)
"""The increments of a gap at which its LEB128 code takes one more byte."""


def write_indices(indices: Array, n: int) -> tuple[int, Array]:
    """Encode ascending int32 ``indices`` below n, and return the smallest format's id and array."""
    backend = backend_of(indices)
    k = indices.size
    mask_size = -(-n // 8)
    size_to_beat = min(4 * k, mask_size)
    if k < size_to_beat:  # A gap takes at least one byte.
        # Reserve the worst case of 5 bytes per gap. Unused pages are never touched.
        code = backend.empty(5 * k, "uint8")
        used = backend.encode_gaps(indices, code)
        if used < size_to_beat:
            return GAPS, code[:used].copy()
    if mask_size < 4 * k:
        mask = backend.empty(mask_size, "uint8")
        backend.encode_mask(indices, mask)
        return MASK, mask
    return PLAIN, indices


@lru_cache(1024)
def max_index_bytes(k: int, n: int) -> int:
    """Return an upper bound on the bytes that :func:`write_indices` needs for k of n indices."""
    # In the worst case, the unselected elements lengthen as many codes as they can, the cheapest step first.
    unselected = n - k
    gap_bytes = k
    for step in _STEPS:
        longer_codes = min(k, unselected // step)
        gap_bytes = gap_bytes + longer_codes
        unselected = unselected - longer_codes * step
    return min(4 * k, -(-n // 8), gap_bytes)


def expected_index_bytes(k: float, n: int) -> float:
    """Return the expected bytes that :func:`write_indices` needs for k uniformly random indices below n."""
    if not 0 < k < n:
        return 0.0
    log_miss = math.log1p(-k / n)  # The log-probability that an element is not selected.
    thresholds = accumulate(_STEPS)
    # A gap takes one byte, and one more for each threshold that it reaches.
    bytes_per_gap = 1 + sum(math.exp(log_miss * gap) for gap in thresholds)
    return min(4 * k, n / 8, k * bytes_per_gap)


def read_indices(coding: int, part: Array, k: int, payload: Payload) -> Array:
    """Decode ``part`` into k ascending int32 indices below ``payload.n``, on the device of ``part``.

    Raises:
        WireError: If :func:`write_indices` cannot have produced ``coding`` and ``part``.
    """
    n = payload.n
    backend = backend_of(part)
    require(k <= n, payload, f"{k} elements chosen of {n}")
    if coding == PLAIN:
        _require_part(part.dtype == np.int32 and part.size == k, part, payload, f"{k} int32 indices")
        inside = k == 0 or (int(part[0]) >= 0 and int(part[-1]) < n and bool((part[1:] > part[:-1]).all()))
        require(inside, payload, f"indices must ascend within 0..{n - 1}")
        return part

    if coding == MASK:
        fits = part.size == -(-n // 8)
        expected = f"a mask of {n} bits"
    elif coding == GAPS:
        fits = k <= part.size <= 5 * k
        expected = f"{k} gaps"
    else:
        raise WireError(f"payload codes its indices by {coding}, known are {[PLAIN, MASK, GAPS]}")
    _require_part(part.dtype == np.uint8 and fits, part, payload, expected)

    indices = backend.empty(k, "int32")
    decode = backend.decode_mask if coding == MASK else backend.decode_gaps
    decode(part, n, indices)
    backend.check()
    return indices


def _require_part(fits: bool, part: Array, payload: Payload, expected: str) -> None:
    if not fits:  # Formatting a dtype takes longer than decoding a short payload.
        require(fits, payload, f"{part.size} {part.dtype} are not {expected}")
