"""The block sizes of nearest rounding and of 1-bit. Specifications and kernels both need them."""

from functools import lru_cache
from typing import Final

ROTATED_WIDTH: Final = 2
"""The most bits per element at which each block is rotated first."""
ROTATED_BLOCK: Final = 256
SIGN_BLOCK: Final = 64
"""The elements that share a 1-bit scale by default where 1-bit does not rotate, as in gossip."""


def nearest_block(width: int) -> int:
    """Return the number of elements that share a scale at ``width`` bits per element."""
    return ROTATED_BLOCK if width <= ROTATED_WIDTH else 64


@lru_cache(1024)
def nearest_sizes(n: int, width: int) -> tuple[int, int]:
    """Return the number of scales and the bytes of the codes for n elements. The last block is padded."""
    blocks = -(-n // nearest_block(width))
    return blocks, blocks * nearest_block(width) // 8 * width
