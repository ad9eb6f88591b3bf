"""Device and stream selection for CuPy, and batched transfers through pinned host memory.

torch and CuPy each have their own current stream per thread and device. All GPU work of this package goes to
torch's, so kernels, CuPy operations and torch operations run in program order without host synchronisation.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.compression.backends.cupy_launcher import import_cupy, why_no_cupy
from hpc_fl.compression.backends.signature import Array

_ALIGNMENT: Final = 16
"""The kernels use vector loads on arrays that start at a multiple of this many bytes."""
_ON_HOST: Final = nullcontext()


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

    If CuPy was on another stream, events order the enclosed work after that stream's earlier work and before
    its later work. The host does not wait.

    Args:
        x: A tensor, an array or a ``torch.device``. For host memory, or without CuPy, nothing is done.
    """
    index = gpu_index(x)
    return _ON_HOST if index is None or why_no_cupy() else _on_gpu(index)


@dataclass(frozen=True)
class _StreamHandle:
    """The CUDA stream protocol, which the streams of older torch versions do not implement."""

    pointer: int

    def __cuda_stream__(self) -> tuple[int, int]:
        return 0, self.pointer


@contextmanager
def _on_gpu(index: int) -> Iterator[None]:
    cuda = import_cupy().cuda
    with torch.cuda.device(index):
        outer, pointer = cuda.get_current_stream(), torch.cuda.current_stream().cuda_stream
        if outer.ptr == pointer:
            yield
            return
        stream = cuda.Stream.from_external(_StreamHandle(pointer))
        stream.wait_event(outer.record())
        try:
            with stream:
                yield
        finally:
            outer.wait_event(stream.record())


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
    *starts, total = accumulate((array.nbytes + -array.nbytes % _ALIGNMENT for array in arrays), initial=0)

    def views(memory: Array) -> list[Array]:
        return [
            memory[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
            for start, array in zip(starts, arrays, strict=True)
        ]

    with _on_gpu(index):
        # torch's host allocator does not reuse this block before the copy has finished.
        pinned = torch.empty(max(total, 1), dtype=torch.uint8, pin_memory=True)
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
        return torch.empty(source.shape, dtype=source.dtype, pin_memory=True).copy_(source, non_blocking=True)
