"""Device and stream selection for CuPy, and batched transfers through pinned host memory.

torch and CuPy each have their own current stream per thread and device. All GPU work of this package goes to
torch's, so kernels, CuPy operations and torch operations run in program order without host synchronisation.
"""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import accumulate
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.compression.backends.cupy_launcher import import_cupy, why_no_cupy
from hpc_fl.compression.backends.signature import Array

_ALIGNMENT: Final = 16
"""The kernels use vector loads on arrays that start at a multiple of this many bytes."""
_UNCHANGED: Final = nullcontext()
_streams: Final[dict[tuple[int, int], Any]] = {}
"""CuPy's handles of torch's streams, by GPU and pointer. torch takes its streams from a small pool."""


def gpu_index(x: Any) -> int | None:
    """Return the GPU index of a tensor, CuPy array or ``torch.device``, and None for anything else."""
    device = getattr(x, "device", x)
    if not isinstance(device, torch.device):
        return getattr(device, "id", None)
    if device.type != "cuda":
        return None
    return torch.cuda.current_device() if device.index is None else device.index


def on_device(x: Any) -> AbstractContextManager[None]:
    """Return a context in which CuPy runs on the GPU of ``x``, on torch's current stream of that GPU.

    Enter the context at once. The host does not wait, and for a tensor or a device no stream waits either.
    The owner of a CuPy array may work on CuPy's stream, so events order the enclosed work after that stream's
    earlier work and before its later work. A view of a tensor counts as a tensor on CuPy's default stream.

    Args:
        x: A tensor, an array or a ``torch.device``. For host memory, or without CuPy, nothing is done.
    """
    # A bucket's exchange comes here dozens of times, so the usual case calls no other function of ours.
    index = x.get_device() if type(x) is torch.Tensor and x.is_cuda else gpu_index(x)
    if index is None or ((sys.modules.get("cupy") is None or torch.version.hip) and why_no_cupy()):
        return _UNCHANGED

    cupy = __import__("cupy")  # Unlike sys.modules, this waits if another thread is still importing it.
    cupy_stream = cupy.cuda.get_current_stream(index)
    pointer = torch.cuda.current_stream(index).cuda_stream
    if cupy_stream.ptr == pointer:  # Both libraries use one stream already, so only the GPU may differ.
        return _UNCHANGED if torch.cuda.current_device() == index else torch.cuda.device(index)

    if (index, pointer) not in _streams:
        with torch.cuda.device(index):
            _streams[index, pointer] = cupy.cuda.Stream.from_external(torch.cuda.current_stream(index))

    # Events are needed for a CuPy array, unless CuPy's stream is one of torch's that this function has set.
    # On CuPy's default stream, an array that borrows its memory through DLPack is a tensor's view: no events.
    needs_events = isinstance(x, cupy.ndarray) and cupy_stream is not _streams.get((index, cupy_stream.ptr))
    if needs_events and not cupy_stream.ptr:  # CuPy does not export the class of the memory that it borrows.
        needs_events = type(x.data.mem).__name__ != "DLPackMemory"
    return _OnStream(index, _streams[index, pointer], cupy_stream if needs_events else None)


class _OnStream(AbstractContextManager[None]):
    """Makes a GPU and a CuPy stream current, and orders the enclosed work within ``callers`` if given."""

    def __init__(self, index: int, stream: Any, callers: Any) -> None:
        self._device = torch.cuda.device(index)
        self._stream = stream
        self._callers = callers

    def __enter__(self) -> None:
        self._device.__enter__()  # type: ignore[no-untyped-call]
        if self._callers is not None:
            self._stream.wait_event(self._callers.record())
        self._stream.__enter__()

    def __exit__(self, *error: object) -> None:
        try:
            self._stream.__exit__(*error)
            if self._callers is not None:
                self._callers.wait_event(self._stream.record())
        finally:
            self._device.__exit__(None, None, None)


def upload(arrays: Sequence[NDArray[Any]], like: Any) -> list[Array]:
    """Copy host arrays to a GPU in one pinned transfer, without waiting for the GPU.

    Args:
        arrays: NumPy arrays of any dtypes. The caller may overwrite them as soon as the call returns.
        like: A tensor, an array or a ``torch.device`` that names the destination.

    Returns:
        One CuPy array, or without CuPy one tensor, for each input. The inputs if ``like`` is on the host.
    """
    index = gpu_index(like)
    if index is None:
        return list(arrays)
    if why_no_cupy():
        return [torch.from_numpy(array.copy()).to(torch.device("cuda", index)) for array in arrays]

    padded_sizes = (array.nbytes + (-array.nbytes % _ALIGNMENT) for array in arrays)
    *starts, total = accumulate(padded_sizes, initial=0)

    def views(memory: Array) -> list[Array]:
        return [
            memory[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
            for start, array in zip(starts, arrays, strict=True)
        ]

    with on_device(like):
        # torch's host allocator does not reuse this block before the copy has finished.
        pinned = torch.empty(max(total, 1), dtype=torch.uint8, device="cpu", pin_memory=True)
        for view, array in zip(views(pinned.numpy()), arrays, strict=True):
            view[...] = array
        return views(import_cupy().from_dlpack(pinned.to(torch.device("cuda", index), non_blocking=True)))


def download(arrays: Sequence[Array]) -> list[NDArray[Any]]:
    """Copy arrays to pinned host memory, and wait once for each GPU involved.

    Args:
        arrays: CuPy arrays on any GPUs. NumPy arrays among them are returned as they are.

    Returns:
        One NumPy array for each input.
    """
    copies = [array if isinstance(array, np.ndarray) else _start_download(array) for array in arrays]
    for index in {gpu_index(array) for array in arrays} - {None}:
        torch.cuda.current_stream(index).synchronize()
    return [copy if isinstance(copy, np.ndarray) else copy.numpy() for copy in copies]


def _start_download(array: Array) -> torch.Tensor:
    with on_device(array):
        source = array if isinstance(array, torch.Tensor) else torch.utils.dlpack.from_dlpack(array)
        pinned = torch.empty(source.shape, dtype=source.dtype, device="cpu", pin_memory=True)
        return pinned.copy_(source, non_blocking=True)
