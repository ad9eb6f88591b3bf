"""Python bindings of csrc/device.cpp, and control over device memory."""

import ctypes
import gc
import os
from contextlib import contextmanager
from ctypes import c_bool, c_char_p, c_int64, c_void_p
from functools import cache
from types import SimpleNamespace

from standin.build import UnavailableError, device_library, torch_folder

MAX_DEVICES = 8
VISIBLE = [name for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name]
DEVICE_COUNT = len(VISIBLE) or int(os.environ.get("STANDIN_GPUS", "2"))
CAPACITY = int(os.environ.get("STANDIN_CAPACITY") or 8 << 30)


class Usage(ctypes.Structure):
    _fields_ = (("allocated", c_int64), ("peak", c_int64), ("capacity", c_int64))


_SIGNATURES = {  # The result's type comes first.
    "initialize": (None, c_int64),
    "register": (None, c_char_p, c_bool),
    "set_listener": (None, c_void_p),
    "get_device": (c_int64,),
    "set_device": (None, c_int64),
    "get_stream": (c_int64, c_int64),
    "set_stream": (None, c_int64, c_int64),
    "complete": (c_bool, c_int64),
    "order_after": (None, c_int64, c_int64),
    "discard": (None, c_int64),
    "usage": (ctypes.POINTER(Usage),),
    "charge": (c_bool, c_int64, c_int64),
    "is_pinned": (c_bool, c_void_p),
    "pinned_bytes": (c_int64,),
    "set_labeller": (None, c_void_p),
    "trace": (None, *[c_int64] * 4),
    "trace_memory": (None, *[c_int64] * 5),
    "add_cupy_block": (None, *[c_int64] * 3),
    "remove_block": (None, c_int64),
    "copy_steps": (c_int64, c_void_p, c_int64),
}


@cache
def library():
    """Load the CUDA backend and return its functions, or raise UnavailableError."""
    if not 1 <= DEVICE_COUNT <= MAX_DEVICES:
        raise UnavailableError(f"STANDIN_GPUS must be between 1 and {MAX_DEVICES}, got {DEVICE_COUNT}")
    path = device_library()
    try:
        ctypes.CDLL(torch_folder() / "lib" / "libtorch.so")  # A CUDA build registers its own backend first.
        loaded = ctypes.PyDLL(path)
    except OSError as error:
        raise UnavailableError(f"this torch cannot load the stand-in: {error}") from error
    functions = SimpleNamespace(
        **{
            name: ctypes.PYFUNCTYPE(*types)((f"standin_{name}", loaded))
            for name, types in _SIGNATURES.items()
        }
    )
    functions.initialize(DEVICE_COUNT)
    for device in range(DEVICE_COUNT):
        functions.usage()[device].capacity = CAPACITY
    return functions


def device_index(device=None):
    """Return the index of an int, a string or a torch.device. None and "cuda" mean the current device."""
    if device is not None and not isinstance(device, int):
        kind, _, index = str(device).partition(":")
        if kind != "cuda":
            raise ValueError(f"Expected a cuda device, but got: {device}")
        device = int(index) if index else None
    if device is None:
        return library().get_device()
    if not 0 <= device < DEVICE_COUNT:
        raise RuntimeError("CUDA error: invalid device ordinal")
    return device


def usage(device=None):
    return library().usage()[device_index(device)]


def pinned_bytes():
    """Return the bytes of pinned host memory that are allocated now."""
    return library().pinned_bytes()


@contextmanager
def capacity(nbytes, device=None):
    """Leave only `nbytes` free on one device, or on each. Memory that is already allocated does not count."""
    gc.collect()
    limited = [usage(one) for one in (range(DEVICE_COUNT) if device is None else [device])]
    previous = [one.capacity for one in limited]
    for one in limited:
        one.capacity = one.allocated + nbytes
    try:
        yield
    finally:
        for one, value in zip(limited, previous, strict=True):
            one.capacity = value
