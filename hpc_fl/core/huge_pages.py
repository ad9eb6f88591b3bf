"""Asks Linux for huge pages under a model-sized buffer, as NumPy does for its large arrays.

The first write to new memory otherwise costs a page fault for each 4 KiB, which takes longer than the write.
"""

import ctypes
import mmap
from typing import Final

import torch
from torch import Tensor

_LEAST_BYTES: Final = 4 << 20
_MADV_HUGEPAGE: Final = getattr(mmap, "MADV_HUGEPAGE", None)
_LIBC: Final = ctypes.CDLL(None)


def with_huge_pages(tensor: Tensor) -> Tensor:
    """Advise huge pages for a dense tensor that has not been written yet, and return it."""
    if _MADV_HUGEPAGE is not None and tensor.is_cpu and tensor.nbytes >= _LEAST_BYTES:
        to_next_page = -tensor.data_ptr() % mmap.PAGESIZE
        start = ctypes.c_void_p(tensor.data_ptr() + to_next_page)
        _LIBC.madvise(start, ctypes.c_size_t(tensor.nbytes - to_next_page), _MADV_HUGEPAGE)
    return tensor


def host_copy(tensor: Tensor) -> Tensor:
    """Return a copy of a tensor in host memory."""
    tensor = tensor.detach()
    if type(tensor) is not Tensor or tensor.layout != torch.strided or tensor.is_quantized:
        return tensor.to("cpu", copy=True)
    return with_huge_pages(torch.empty_like(tensor, device="cpu")).copy_(tensor)
