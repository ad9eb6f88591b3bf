"""Return the memory of dropped weights to the operating system.

glibc serves blocks of up to 32 MB from its heap. Small, long-lived objects break up the holes that dropped
weights leave, so loading one layer at a time would otherwise make most of the model's size resident.
"""

import ctypes
from typing import Final

_LARGE: Final = 1 << 20
_MALLOC_TRIM: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


def trim_heap(block: int = _LARGE) -> None:
    """Release the heap's free pages, unless the ``block`` of bytes just handled is too small to matter."""
    if _MALLOC_TRIM is not None and block >= _LARGE:
        _MALLOC_TRIM(0)
