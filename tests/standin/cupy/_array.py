"""cupy.ndarray as a wrapper of a NumPy array that belongs to one device."""

import ctypes
import sys
import weakref
from types import SimpleNamespace

import numpy as np
from cupy import cuda

from standin.activity import report
from standin.runtime import device_index, library

SYNCHRONIZING = {"flatnonzero", "nonzero", "argwhere", "bincount", "unique"}
VIEWS = {"view", "reshape", "ravel", "squeeze", "transpose"}
WITHOUT_KERNEL = {"empty", "empty_like"}
DLPACK_CUDA = 2

_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)
_charged = set()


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


def _charge(owner, device):
    """Count a new allocation towards the device's memory until it is freed."""
    if not isinstance(owner, np.ndarray) or id(owner) in _charged:
        return
    if not library().charge(device, owner.nbytes):
        raise cuda.OutOfMemoryError(f"Out of memory allocating {owner.nbytes:,} bytes on device {device}")
    _charged.add(id(owner))
    weakref.finalize(owner, _release, id(owner), device, owner.nbytes)


def _release(key, device, nbytes):
    _charged.remove(key)
    library().charge(device, -nbytes)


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
        args, kwargs = operand(args), {key: operand(value) for key, value in kwargs.items()}
        if name == "bincount" and not args[0].size:  # CuPy accepts this only from 14.2 on.
            raise ValueError("zero-size array to reduction operation cupy_max which has no identity")
        if name in SYNCHRONIZING:
            _wait("sync", name)
        if name not in WITHOUT_KERNEL:
            report("operation", name, device_index())
        with np.errstate(all="ignore"):
            return _wrap(function(*args, **kwargs))

    return call


class ndarray(np.lib.mixins.NDArrayOperatorsMixin):  # noqa: N801 - CuPy's name
    def __init__(self, values, device=None):
        if sys.modules.get("cupy") is None:
            raise ModuleNotFoundError("CuPy is hidden, but a cached reference to it was used", name="cupy")
        self._values, self._device = values, device_index(device)
        _charge(_owner(values), self._device)

    device = property(lambda self: cuda.Device(self._device))
    flags = property(lambda self: SimpleNamespace(c_contiguous=self._values.flags.c_contiguous))
    __cuda_array_interface__ = property(lambda self: self._values.__array_interface__)

    @property
    def data(self):
        def memset_async(value, nbytes):
            report("operation", "memset", self._device)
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
            return device_function(lambda values: values[keys], "take")(self)
        # With an ellipsis NumPy returns a view even of a single element, as CuPy does.
        return ndarray(self._values[keys if ... in keys else (*keys, ...)], self._device)

    def __setitem__(self, key, value):
        report("operation", "setitem", self._device)
        operand(self)[_index(key)] = operand(value)

    def get(self):
        with self.device:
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

    def __dlpack__(self, **options):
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
    return ndarray(np.asarray(DLPackMemory(tensor)))


def array(x, dtype=None, copy=True):
    if getattr(x, "is_cuda", False):
        with cuda.Device(x.device.index):
            x = from_dlpack(x)
    if not isinstance(x, ndarray):
        uploaded = ndarray(np.array(x, dtype))
        if uploaded.size:  # CuPy uploads through pinned memory of its own.
            report("h2d", "asarray", device_index(), uploaded.nbytes, pinned=True)
        return uploaded
    if x._device != device_index():
        report("p2p", "asarray", device_index(), x.nbytes)
        return ndarray(np.array(x._values, dtype))
    dtype = x.dtype if dtype is None else dtype
    return x.astype(dtype) if copy or x.dtype != dtype else x


def asarray(x, dtype=None):
    return array(x, dtype, copy=False)


def asnumpy(x):
    return x.get() if isinstance(x, ndarray) else np.asarray(x)
