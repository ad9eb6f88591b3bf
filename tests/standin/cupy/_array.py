"""cupy.ndarray as a wrapper of a NumPy array that belongs to one device."""

import ctypes
import sys
import weakref
from types import SimpleNamespace

import numpy as np
import torch
from cupy import cuda
from numpy.lib.array_utils import byte_bounds

from standin import trace
from standin.activity import report
from standin.runtime import device_index, library

SYNCHRONIZING = {"flatnonzero", "nonzero", "argwhere", "bincount", "unique"}
VIEWS = {"view", "reshape", "ravel", "squeeze", "transpose"}
WITHOUT_KERNEL = {"empty", "empty_like"}
IN_PLACE = {"fill", "sort", "partition", "put", "putmask", "place", "copyto", "fill_diagonal", "at"}
"""Methods and functions that write their first argument, if they return nothing."""
DLPACK_CUDA = 2

_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)
_allocations = weakref.WeakValueDictionary()


class DLPackMemory:
    """Expose a tensor's memory to NumPy and keep the tensor alive. The class has CuPy's name."""

    def __init__(self, tensor):
        self.tensor = tensor.detach()
        self.__array_interface__ = {
            "version": 3,
            "shape": tuple(tensor.shape),
            "typestr": _numpy_dtype(tensor).str,
            "data": (tensor.data_ptr(), False),
            "strides": tuple(stride * tensor.element_size() for stride in tensor.stride()),
        }


def _numpy_dtype(tensor):
    return np.dtype(str(tensor.dtype).removeprefix("torch."))


def _owner(values):
    while getattr(values, "base", None) is not None:
        values = values.base
    return values


class _Allocation:
    """Holds a new array, which counts towards the device's memory until its last view is gone.

    NumPy frees an array's memory before its finalisers run. Another thread could then get the address while
    the sanitizer still takes it for the old block. So the finaliser is this holder's, and not the array's.
    """

    def __init__(self, owner, device):
        if not library().charge(device, owner.nbytes):
            raise cuda.OutOfMemoryError(f"Out of memory allocating {owner.nbytes:,} bytes on device {device}")
        self.owner = owner
        address = owner.ctypes.data if owner.nbytes else 0
        library().add_cupy_block(address, owner.nbytes, _current_queue(device))
        weakref.finalize(self, _release, device, address, owner.nbytes)


def _charged(values, device):
    """Return ``values``, as a view of an _Allocation if their memory is new."""
    owner = _owner(values)
    if not isinstance(owner, np.ndarray):
        return values
    if (allocation := _allocations.get(id(owner))) is None:
        allocation = _allocations[id(owner)] = _Allocation(owner, device)
    return np.asarray(SimpleNamespace(__array_interface__=values.__array_interface__, base=allocation))


def _release(device, address, nbytes):
    library().remove_block(address)
    library().charge(device, -nbytes)


def _current_queue(device):
    return cuda.get_current_stream(device).ptr or device


def _arrays(x):
    if isinstance(x, list | tuple):
        return [array for item in x for array in _arrays(item)]
    x = x._values if isinstance(x, ndarray) else x
    return [x] if isinstance(x, np.ndarray) and x.size else []


def trace_kernel(name, reads, writes=()):
    """Tell the sanitizer of a kernel on CuPy's current stream. Arguments that are not arrays are ignored."""
    if trace.is_on():
        spans = (map(byte_bounds, _arrays(arguments)) for arguments in (reads, writes))
        trace.kernel(name, _current_queue(device_index()), *spans)


def _written(function, args, kwargs, result):
    """Return the arrays that a call of a NumPy function has written."""
    if result is None and function.__name__ in IN_PLACE:
        return args[0]
    given = {id(_owner(array)) for array in _arrays([args, *kwargs.values()])}
    new = [array for array in _arrays(result) if id(_owner(array)) not in given]
    return [new, kwargs.get("out"), args[getattr(function, "nin", len(args)) :]]


def _wait(kind, name, nbytes=0):
    report(kind, name, device_index(), nbytes, blocking=True)
    cuda.get_current_stream()._as_torch().query()


def operand(x):
    """Unwrap a kernel's argument, after checking its device and stream."""
    if isinstance(x, ndarray):
        if x._device != device_index():
            raise ValueError(
                f"The array is on device {x._device}, but the current device is {device_index()}"
            )
        unbound = cuda.get_current_stream().ptr != library().get_stream(x._device)
        if unbound and isinstance(_owner(x._values), DLPackMemory):
            raise RuntimeError("CuPy uses a torch tensor on another stream than torch's current stream")
        return x._values
    if isinstance(x, list | tuple):
        return type(x)(map(operand, x))
    if (isinstance(x, np.ndarray) and x.ndim) or hasattr(x, "is_cuda"):
        raise TypeError(f"Unsupported type {type(x)}")
    return x


def _index(key):
    if isinstance(key, np.ndarray | list):
        key = asarray(key)
    if isinstance(key, ndarray) and key.dtype == bool:
        _wait("sync", "mask")
    return tuple(map(_index, key)) if isinstance(key, tuple) else operand(key)


def _wrap(x, device=None):
    if isinstance(x, list | tuple):
        return type(x)(_wrap(item, device) for item in x)
    return ndarray(np.asarray(x), device) if isinstance(x, np.ndarray | np.generic) else x


def device_function(function, name=None):
    """Turn a NumPy function into one that takes and returns arrays on the current device."""
    name = name or function.__name__

    def call(*args, **kwargs):
        args = operand(args)
        kwargs = {key: operand(value) for key, value in kwargs.items()}
        if name == "bincount" and not args[0].size:  # CuPy accepts this only from 14.2 on.
            raise ValueError("zero-size array to reduction operation cupy_max which has no identity")
        if name in WITHOUT_KERNEL:
            return _wrap(function(*args, **kwargs))
        trace_kernel(name, [args, *kwargs.values()])
        if name in SYNCHRONIZING:
            _wait("sync", name)
        report("operation", name, device_index())
        with np.errstate(all="ignore"):
            result = _wrap(function(*args, **kwargs))
        if trace.is_on():
            trace_kernel(name, (), _written(function, args, kwargs, result))
        return result

    return call


class ndarray(np.lib.mixins.NDArrayOperatorsMixin):  # noqa: N801 - CuPy's name
    def __init__(self, values, device=None):
        if sys.modules.get("cupy") is None:
            raise ModuleNotFoundError("CuPy is hidden, but a cached reference to it was used", name="cupy")
        self._device = device_index(device)
        self._values = _charged(values, self._device)

    device = property(lambda self: cuda.Device(self._device))
    flags = property(lambda self: SimpleNamespace(c_contiguous=self._values.flags.c_contiguous))
    __cuda_array_interface__ = property(lambda self: self._values.__array_interface__)

    @property
    def data(self):
        def memset_async(value, nbytes):
            report("operation", "memset", self._device)
            trace_kernel("memset", (), self)
            ctypes.memset(operand(self).ctypes.data, value, nbytes)

        memory = _owner(self._values)
        return SimpleNamespace(ptr=self._values.ctypes.data, mem=memory, memset_async=memset_async)

    def __getattr__(self, name):
        if name.startswith("_") or name == "ctypes":
            raise AttributeError(name)
        found = getattr(self._values, name)
        if not callable(found):
            return _wrap(found, self._device)
        if name in VIEWS:
            return lambda *args, **kwargs: _wrap(found(*args, **kwargs), self._device)
        return lambda *args, **kwargs: device_function(getattr(np.ndarray, name))(self, *args, **kwargs)

    def __array__(self, *args, **kwargs):
        raise TypeError("Implicit conversion to a NumPy array is not allowed. Please use `.get()`")

    def __array_ufunc__(self, ufunc, method, *args, **kwargs):
        return device_function(getattr(ufunc, method), ufunc.__name__)(*args, **kwargs)

    def __array_function__(self, function, types, args, kwargs):
        return device_function(function)(*args, **kwargs)

    def __len__(self):
        return len(self._values)

    def __getitem__(self, key):
        keys = _index(key if isinstance(key, tuple) else (key,))
        if any(isinstance(one, np.ndarray) for one in keys):
            trace_kernel("take", keys)
            return device_function(lambda values: values[keys], "take")(self)
        # With an ellipsis NumPy returns a view even of a single element, as CuPy does.
        return ndarray(self._values[keys if ... in keys else (*keys, ...)], self._device)

    def __setitem__(self, key, value):
        report("operation", "setitem", self._device)
        values = operand(self)
        keys = _index(key if isinstance(key, tuple) else (key,))
        values[keys] = operand(value)
        if trace.is_on():
            scattered = any(isinstance(one, np.ndarray) for one in keys)
            trace_kernel("setitem", [value, keys], values if scattered else self[key])

    def get(self):
        with self.device:
            trace_kernel("get", self)
            if self.size:
                _wait("d2h", "get", self.nbytes)
            return operand(self).copy()

    def tolist(self):
        return self.get().tolist()

    def tobytes(self):
        return self.get().tobytes()

    def item(self):
        return self.get().item()

    def __bool__(self):
        return bool(self.get())

    def __int__(self):
        return int(self.get())

    def __float__(self):
        return float(self.get())

    def __repr__(self):
        return repr(self._values)

    def __dlpack_device__(self):
        return DLPACK_CUDA, self._device

    def __dlpack__(self, stream=None, **options):
        if stream != -1:  # The consumer's stream waits for CuPy's. None and 1 mean the default stream.
            consumer = self._device if stream in (None, 1) else stream
            library().order_after(consumer, _current_queue(self._device))
        capsule = self._values.__dlpack__()
        device_field = _capsule_pointer(capsule, b"dltensor") + ctypes.sizeof(ctypes.c_void_p)
        (ctypes.c_int * 2).from_address(device_field)[:] = self.__dlpack_device__()
        return capsule


def from_dlpack(tensor):
    if tensor.requires_grad:
        raise BufferError("Can't export tensors that require gradient, use tensor.detach()")
    if tensor.device.index != device_index():
        raise BufferError(f"Can't export a tensor on {tensor.device}: the current device is {device_index()}")
    if not tensor.numel():
        return ndarray(np.empty(tensor.shape, _numpy_dtype(tensor)))
    if not tensor.data_ptr():
        raise BufferError(f"Can't export a {type(tensor).__name__} that has no storage")
    cuda.get_current_stream()._as_torch().wait_stream(torch.cuda.current_stream())  # as in Tensor.__dlpack__
    return ndarray(np.asarray(DLPackMemory(tensor)))


def array(x, dtype=None, copy=True):
    if getattr(x, "is_cuda", False):
        with cuda.Device(x.device.index):
            x = from_dlpack(x)
    if not isinstance(x, ndarray):
        uploaded = ndarray(np.array(x, dtype))
        if uploaded.size:  # CuPy uploads through pinned memory of its own.
            report("h2d", "asarray", device_index(), uploaded.nbytes, pinned=True)
        trace_kernel("asarray", (), uploaded)
        return uploaded
    if x._device != device_index():
        report("p2p", "asarray", device_index(), x.nbytes)
        trace_kernel("asarray", x, copied := ndarray(np.array(x._values, dtype)))
        return copied
    dtype = x.dtype if dtype is None else dtype
    return x.astype(dtype) if copy or x.dtype != dtype else x


def asarray(x, dtype=None):
    return array(x, dtype, copy=False)


def asnumpy(x):
    return x.get() if isinstance(x, ndarray) else np.asarray(x)
