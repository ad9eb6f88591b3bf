"""Dispatch of each CUDA kernel to the GPU that holds its arguments."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hpc_fl.compression.backends.backend import SIGNATURES, Backend
from hpc_fl.compression.backends.cuda import Cuda
from hpc_fl.compression.backends.cupy_launcher import import_cupy
from hpc_fl.compression.backends.device import gpu_index, on_device
from hpc_fl.compression.backends.signature import Array
from hpc_fl.errors import CodecError, HpcFlError, NotFiniteError


class _Unchecked(threading.local):
    """The streams on which the calling thread has launched kernels since its last check."""

    def __init__(self) -> None:
        self.streams: dict[tuple[Cuda, torch.device, int], torch.cuda.Stream] = {}
        self.attempting = False


_unchecked = _Unchecked()


def check_streams() -> None:
    """Wait for every stream that this thread has used, clear their errors, and raise the first one."""
    if _unchecked.attempting:  # GpuBackend.attempt leaves the errors on the device, and must not wait.
        return
    streams = _unchecked.streams
    _unchecked.streams = {}
    first_error: HpcFlError | None = None
    for (kernels, device, _), stream in streams.items():
        with torch.cuda.device(device), torch.cuda.stream(stream), on_device(device):
            try:
                kernels.check()
            except HpcFlError as error:
                first_error = first_error or error
    if first_error is not None:
        raise first_error


class GpuBackend(Backend):
    """The kernels on CuPy arrays and CUDA tensors.

    A kernel runs on the GPU of its arguments and on torch's current stream there, whichever GPU is current.
    Deferred errors belong to the thread that launched the kernel, so a collective in a background thread
    neither sees nor clears the errors of the training thread.

    Args:
        kernels: The launch code, which owns compiled kernels and workspaces.
        device: The GPU on which :meth:`empty` allocates.
    """

    name = Cuda.name

    def __init__(self, kernels: Cuda, device: torch.device) -> None:
        self._kernels = kernels
        self._device = device
        for name in SIGNATURES:
            setattr(self, name, partial(self._call, name))

    def empty(self, size: int, dtype: str) -> Array:
        with on_device(self._device):
            return self._kernels.empty(size, dtype)

    def check(self) -> None:
        check_streams()

    def attempt(self, kernels: Callable[[], object]) -> Array:
        _unchecked.attempting = True
        raised = False
        try:
            kernels()
        except NotFiniteError:  # A kernel that returns a count has waited for its verdict.
            raised = True
        finally:
            _unchecked.attempting = False
        with on_device(self._device):
            failed = self._kernels.take_error()
            if raised:
                failed.fill(True)
            return failed

    def _call(self, name: str, /, *given: Any, **named: Any) -> Any:
        """Validate the arguments of the kernel ``name``, and launch it on the GPU that holds them."""
        # For each GPU, the first argument that is on it.
        first_by_gpu: dict[int, Any] = {}
        cupy = import_cupy()  # Its arrays and tensors skip the general functions, for speed.
        for argument in (*given, *named.values()):
            if type(argument) is cupy.ndarray:
                first_by_gpu.setdefault(argument.device.id, argument)
            elif type(argument) is torch.Tensor and argument.is_cuda:
                first_by_gpu.setdefault(argument.get_device(), argument)
            elif not isinstance(argument, int | float | None) and (index := gpu_index(argument)) is not None:
                first_by_gpu.setdefault(index, argument)
        if len(first_by_gpu) > 1:
            raise CodecError(
                f"{name}: the arguments are on GPUs {sorted(first_by_gpu)}. Move them to one GPU."
            )

        with on_device(next(iter(first_by_gpu.values()), self._device)):
            arguments = SIGNATURES[name].check(partial(_device_array, cupy), given, named, cupy.ndarray)
            stream = torch.cuda.current_stream()
            # Remember the stream, so that the next check reads its errors.
            _unchecked.streams[self._kernels, stream.device, stream.cuda_stream] = stream
            return getattr(self._kernels, name)(*arguments)


def _device_array(cupy: Any, x: Any) -> Array | None:
    """Return a CuPy view of an array or tensor on the current GPU, and None for anything else."""
    if isinstance(x, cupy.ndarray):
        return x
    return cupy.from_dlpack(x) if getattr(x, "is_cuda", False) else None
