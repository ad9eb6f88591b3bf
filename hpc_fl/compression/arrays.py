"""Zero-copy conversion of buffers to the arrays that the kernels take, and placement of related data.

A CPU tensor becomes a NumPy array. A CUDA tensor, or any object with ``__cuda_array_interface__``, becomes a
CuPy array (DLPack, https://dmlc.github.io/dlpack/latest). A tensor that is split across devices becomes a
:class:`TensorArray`, and so does a CUDA tensor when CuPy is not installed.

Plain CuPy operations belong inside :func:`hpc_fl.compression.backends.on_device`, which selects the
buffer's GPU and torch's current stream.
"""

import math
import sys
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.backends import Array, cpu, download, on_device, upload
from hpc_fl.compression.backends.cupy_launcher import import_cupy, why_no_cupy
from hpc_fl.compression.backends.tensor_array import TensorArray, split_indices
from hpc_fl.core.multidevice import MultiDeviceTensor, layout_of, parts_of
from hpc_fl.errors import CodecError

CHUNK: Final = 1 << 18
"""The number of elements that code without a kernel processes at once, so temporaries stay in the cache."""
HOST: Final = np.empty(0, np.float32)
"""A ``like`` argument that stands for host memory."""


def as_array(x: Any, what: str = "buffer") -> Array:
    """Return an array that shares the memory of a buffer, detached from autograd.

    Args:
        x: A contiguous one-dimensional float32 tensor or array.
        what: The name of the buffer in error messages.

    Raises:
        CodecError: If ``x`` has another type, dtype, shape, layout or device.
    """
    if not isinstance(x, Tensor):
        return _checked_array(x, what)
    if x.requires_grad:
        x = x.detach()

    if type(x) is MultiDeviceTensor:
        contiguous = all(part.is_contiguous() for part in x.parts)
        if x.dtype != torch.float32 or x.dim() != 1 or not contiguous:
            raise _invalid_buffer(what, str(x.dtype), tuple(x.shape), contiguous)
        return TensorArray(x)

    strided = x.layout is torch.strided
    if strided and x.is_cpu and x.dtype is torch.float32 and x.dim() == 1 and x.is_contiguous():
        return x.numpy()  # The checks below would be a noticeable cost for short messages.
    if not strided or x.device.type not in ("cpu", "cuda"):
        raise CodecError(
            f"{what}: a {x.layout} tensor on {x.device} given; a dense one on cpu or cuda expected"
        )
    if x.dtype != torch.float32 or x.dim() != 1 or not x.is_contiguous():
        raise _invalid_buffer(what, str(x.dtype), tuple(x.shape), x.is_contiguous())

    # The tensor is on a GPU. The first tests save the call of why_no_cupy once CuPy has been imported.
    if (sys.modules.get("cupy") is None or torch.version.hip) and why_no_cupy():
        return TensorArray(x)
    with on_device(x):
        return sys.modules["cupy"].from_dlpack(x)


def as_output(x: Any, n: int, what: str = "output") -> Array:
    """Apply :func:`as_array`, and check that the buffer is writable and has ``n`` elements."""
    array = as_array(x, what)
    if array.size != n:
        raise CodecError(f"{what}: {array.size} elements, {n} expected")
    if isinstance(array, np.ndarray) and not array.flags.writeable:
        raise CodecError(f"{what}: the array is read-only")
    return array


def as_tensor(array: Array) -> Tensor:
    """Return a tensor that shares the memory of an array. A read-only array is copied."""
    if isinstance(array, np.ndarray):
        return torch.from_numpy(array if array.flags.writeable else array.copy())
    if isinstance(array, TensorArray):
        return array.tensor
    if isinstance(array, Tensor):
        return array
    with on_device(array):
        tensor: Tensor = torch.utils.dlpack.from_dlpack(array)
    return tensor


def require_same_device(array: Array, other: Array, what: str) -> None:
    """Raise :class:`CodecError` unless both arrays are on the same device. ``what`` names ``other``."""
    if describe_location(array) != describe_location(other):
        raise CodecError(
            f"{what}: on {describe_location(other)}, the buffer is on {describe_location(array)}; "
            "move one of them"
        )


def describe_location(array: Array) -> str:
    """Describe the location of an array: ``cpu``, ``cuda:0``, or the device and range of each span."""
    if isinstance(array, np.ndarray):
        return "cpu"
    if isinstance(array, TensorArray):
        return ", ".join(f"{span.device}[{span.start}:{span.stop}]" for span in layout_of(array.tensor).spans)
    return f"cuda:{array.device.id}"


def module_of(array: Array) -> Any:
    """Return ``numpy`` or ``cupy``, whichever holds the payloads of this array."""
    return np if isinstance(array, (np.ndarray, TensorArray)) else import_cupy()


def move_like(part: Array, like: Array) -> Array:
    """Return ``part`` aligned and in the memory that holds the payloads of ``like``, copying it if needed."""
    if isinstance(part, TensorArray):
        part = part.get()
    if isinstance(like, (np.ndarray, TensorArray)):
        if not isinstance(part, np.ndarray):
            return download([part])[0]
        return part if part.flags.aligned else part.copy()
    if describe_location(part) == describe_location(like):
        return part
    # The part is on the host or on another GPU.
    return upload(download([part]), like)[0]


def move_all_like(parts: Sequence[Array], like: Array) -> list[Array]:
    """Apply :func:`move_like` to several arrays, with one upload or one wait for all of them."""
    on_host = all(isinstance(part, np.ndarray) for part in parts)
    if module_of(like) is np:
        if not on_host:
            parts = download(parts)
    elif on_host:
        return upload(parts, like)
    return [move_like(part, like) for part in parts]


def set_elements(tensor: Tensor, indices: Array, values: Tensor | int) -> None:
    """Compute ``tensor[indices] = values``, sending each device only the entries that it holds.

    Args:
        tensor: A flat tensor on any devices.
        indices: Ascending indices, as a tensor or array on any device.
        values: One value for each index, or one number for all.
    """
    indices = as_tensor(indices)
    # For each device: its part of the tensor, the range of ``values`` for it, and the indices in that part.
    groups = [(tensor, slice(None), indices)]
    if isinstance(tensor, MultiDeviceTensor):
        groups = list(split_indices(tensor, indices.cpu().numpy()))
    for part, entries, local_indices in groups:
        places = as_tensor(local_indices).to(part.device).long()
        if isinstance(values, Tensor):
            part.index_copy_(0, places, values[entries].to(part.device))
        else:
            part.index_fill_(0, places, values)


def all_finite(array: Array) -> bool:
    """Return whether a tensor or array holds no NaN and no infinity.

    Float32 in host memory is checked by a kernel. Otherwise a finite sum proves it. Large finite terms may
    overflow the sum, and only then is each element tested.
    """
    host = array
    if type(array) is Tensor and array.is_cpu and array.dtype is torch.float32:
        host = array.detach().numpy()
    if type(host) is np.ndarray and host.dtype == np.float32 and host.ndim == 1 and host.flags.c_contiguous:
        # Without a second term and an output, this kernel only tests its input.
        return bool(cpu().scale_add(host, 1.0, None, None, False))

    tensor = as_tensor(array)
    return math.isfinite(tensor.sum().item()) or all(part.isfinite().all() for part in parts_of(tensor))


def chunks(n: int, size: int = CHUNK) -> Iterator[slice]:
    """Return slices of at most ``size`` elements that cover ``n`` elements."""
    return (slice(start, min(start + size, n)) for start in range(0, n, size))


def _checked_array(x: Any, what: str) -> Array:
    if isinstance(x, (np.ndarray, TensorArray)):
        array = x
    elif hasattr(x, "__cuda_array_interface__"):
        with on_device(x):
            array = import_cupy().asarray(x)
    else:
        raise CodecError(f"{what}: {type(x).__name__} given; a torch tensor, NumPy or CuPy array expected")
    if array.dtype != np.float32 or array.ndim != 1 or not array.flags.c_contiguous:
        raise _invalid_buffer(what, str(array.dtype), array.shape, array.flags.c_contiguous)
    return array


def _invalid_buffer(what: str, dtype: str, shape: tuple[int, ...], contiguous: bool) -> CodecError:
    layout = "" if contiguous else ", not contiguous"
    return CodecError(f"{what}: {dtype} {shape}{layout} given; contiguous float32 (n,) expected")
