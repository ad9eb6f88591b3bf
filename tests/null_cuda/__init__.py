"""A null CUDA runtime, on which real CUDA builds of torch and CuPy run without a GPU. See README.md."""

import ctypes
import os
from functools import cache

lacking = []
"""The kernels that were called, and for which this runtime has no values."""


def active():
    """Return whether run.sh has started this process."""
    return "NULL_CUDA_WIRE" in os.environ


@cache
def runtime():
    """Return the functions of csrc/null_cuda.cpp, which run.sh preloads."""
    library = ctypes.CDLL(None)
    library.null_kernel.argtypes = ctypes.c_char_p, ctypes.c_void_p
    library.null_device_of.argtypes = (ctypes.c_void_p,)
    library.null_note.argtypes = ctypes.c_char_p, ctypes.c_void_p, ctypes.c_uint64
    return library
