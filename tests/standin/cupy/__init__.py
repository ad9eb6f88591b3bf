"""A stand-in for CuPy 14.0: NumPy's functions with CuPy's restrictions, and kernels run by tests/simt."""

import numpy as np
from cupy import cuda
from cupy._array import array, asarray, asnumpy, device_function, from_dlpack, ndarray
from cupy._kernels import Module

cuda.Module = Module

__all__ = ["array", "asarray", "asnumpy", "cuda", "from_dlpack", "ndarray"]
__version__ = "stand-in"


def __getattr__(name):
    if name.startswith("_"):
        raise AttributeError(name)
    found = getattr(np, name)
    return device_function(found) if callable(found) and not isinstance(found, type) else found
