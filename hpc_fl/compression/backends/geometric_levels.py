"""Geometric levels, which adaptive rounding gives to a block whose magnitudes are spread widely.

Evenly spaced levels send a zero for any element below 1/14 of its block's largest, with 4 bits. Adam would
have normalised that element to a full step. Geometric levels keep the *relative* error bounded instead.

The upper 16 bits of a float32 magnitude are its *height*: a piecewise linear logarithm, with 128 units per
octave. All arithmetic is on these integers, so every backend gets the same bits::

    depth     the height of the block's largest element, minus that of an element
    spread    the mean depth exceeds 3 octaves, or the greatest depth 14
    reach     1.5 times the mean depth, or the greatest depth if that is more and exceeds 14 octaves
    spacing   reach / 3 octaves - 2, rounded, from 0 to 7
    step      (spacing + 2) * 64 with 4 bits, and (spacing + 2) * 6 with 8 bits
    level q   has the height top - (L - q) * step for q = 1 to L, and level 0 is zero
    scale     | 1 | top, the largest height rounded to 12 bits | spacing, 3 bits |

Only depths up to 24 octaves count, and only those of *fresh* elements, whose update is not zero. The others
hold just a residual, such as that of an embedding row which this batch has not used. Counting them would
coarsen the levels of the rows beside them, which raised such a model's loss by 10%. For the same reason, a
block without any fresh element is not sent: its residual would be a tiny term in the next sum.

The first bit of the scale is the sign bit of a bf16 number, which evenly spaced levels never set.
"""

from typing import Final

import numpy as np

from hpc_fl.compression.backends.signature import Array

GEOMETRIC: Final = 0x8000
"""The bit of a scale that marks geometric levels."""
SPACINGS: Final = 8
OCTAVE: Final = 128
STEP_UNITS: Final = {4: 64, 8: 6}
"""By width. The 7 levels of 4 bits then span 6 to 27 octaves, and the 127 of 8 bits twice as many."""
MEAN_DEPTH: Final = 3 * OCTAVE
"""64 normal numbers have a mean depth of 2.3 octaves, so they keep the evenly spaced levels."""
GREATEST_DEPTH: Final = 14 * OCTAVE
"""The mean misses a few tiny elements. One of 64 normal numbers is this deep in 1% of all blocks."""
COUNTED_DEPTH: Final = 24 * OCTAVE
"""Deeper elements are rounding errors, for which the levels should not become coarse."""
MOST_ROUNDED_UP: Final = 3 * OCTAVE // 4
"""Rounding up by an octave or more would leave a residual that is larger than the element."""


def geometric_levels(sizes: Array, fresh: Array, width: int) -> tuple[Array, Array, Array]:
    """Return which blocks of magnitudes (blocks, 64) are spread, their levels and their scales."""
    heights = (sizes.view(np.uint32) >> np.uint32(16)).astype(np.int32)
    top_level = 2 ** (width - 1) - 1
    highest = heights.max(1, keepdims=True)

    # Measure the depths of each block, as (blocks, 1).
    counted = fresh & (heights >= highest - COUNTED_DEPTH)
    depths = (highest - heights) * counted
    count = counted.sum(1, keepdims=True)
    depth_sum = depths.sum(1, keepdims=True)
    deepest = depths.max(1, keepdims=True)
    has_outlier = deepest > GREATEST_DEPTH

    # Choose the levels. top is rounded to a multiple of 8, which frees the scale's last bits for the spacing.
    reach = np.maximum(3 * depth_sum // np.maximum(2 * count, 1), deepest * has_outlier)
    spacing = np.clip((reach + 3 * OCTAVE // 2) // (3 * OCTAVE) - 2, 0, SPACINGS - 1)
    top = (highest + SPACINGS // 2) & -SPACINGS
    step = (spacing + 2) * STEP_UNITS[width]

    # Count each element's steps below the top, rounding its height up by at most MOST_ROUNDED_UP.
    below_top = (top - heights + step - np.minimum(step // 2, MOST_ROUNDED_UP)) // step
    is_sent = heights > np.maximum(top - (top_level - 1) * step - OCTAVE, 0)  # from half of level 1
    levels = np.maximum(top_level - below_top, 1) * is_sent
    is_spread = (depth_sum > MEAN_DEPTH * count) | has_outlier
    return is_spread, levels, GEOMETRIC | top | spacing


def geometric_sizes(levels: Array, scales: Array, width: int) -> Array:
    """Return the float32 magnitudes of ``levels`` (blocks, 64), given the blocks' ``scales`` (blocks, 1)."""
    bits = scales.astype(np.int32)
    q = levels.astype(np.int32)
    top = bits & (GEOMETRIC - SPACINGS)  # the 12 bits between the marker and the spacing
    step = (bits % SPACINGS + 2) * STEP_UNITS[width]
    heights = np.maximum(top - (2 ** (width - 1) - 1 - q) * step, 0) * (q > 0)
    return (heights.astype(np.uint32) << np.uint32(16)).view(np.float32)
