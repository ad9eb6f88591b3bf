"""Selection of the kernel backend for an array or a device."""

import logging
import os
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import numpy as np
import torch

from hpc_fl.compression.backends import library
from hpc_fl.compression.backends.backend import Backend, CheckedBackend, host_array
from hpc_fl.compression.backends.cuda import Cuda
from hpc_fl.compression.backends.cupy_launcher import why_no_cupy
from hpc_fl.compression.backends.device import gpu_index
from hpc_fl.compression.backends.gpu import GpuBackend
from hpc_fl.compression.backends.multidevice import MultiDeviceBackend
from hpc_fl.compression.backends.native import Native
from hpc_fl.compression.backends.plain_torch import TorchBackend
from hpc_fl.compression.backends.tensor_array import TensorArray
from hpc_fl.errors import ConfigError

logger = logging.getLogger(__name__)

BACKEND: Final = "HPC_FL_BACKEND"
"""The environment variable that forces the CPU backend: ``reference`` or ``native``."""

_CPU: Final[dict[str, Callable[[], Backend]]] = {
    "native": Native,
    "reference": lambda: CheckedBackend(Backend(), host_array),
}


def backend_of(array: Any) -> Backend:
    """Return the backend that runs kernels on the device of an array.

    Args:
        array: A NumPy array, a CuPy array, a plain tensor or a :class:`TensorArray`.

    Returns:
        The CPU, CUDA or multi-device backend, or plain torch on a GPU without CuPy.

    Raises:
        ConfigError: If that backend is not available.
    """
    if isinstance(array, np.ndarray) or getattr(array, "is_cpu", False):
        return _on_cpu()
    if not isinstance(array, TensorArray):
        return _on_gpu(gpu_index(array))
    is_on_one_gpu = type(array.tensor) is torch.Tensor and array.tensor.is_cuda
    if is_on_one_gpu and why_no_cupy():
        return _on_gpu(gpu_index(array.tensor))
    return _multi_device()


def _on_cpu() -> Backend:
    """Return :func:`cpu` for compression. Dense exchanges lose little without the compiled kernels."""
    backend = cpu()
    if backend.name == "reference" and not os.environ.get(BACKEND):
        _warn_of_missing_kernels()
    return backend


@cache
def _warn_of_missing_kernels() -> None:
    logger.warning("The compiled kernels are missing, so %s.", library.BUILD_ADVICE)


def _on_gpu(index: int | None) -> Backend:
    reason = why_no_cupy()
    return _plain_torch(index, reason) if reason else cuda(index)


@cache
def _plain_torch(index: int | None, reason: str) -> Backend:
    return TorchBackend(torch.device("cuda") if index is None else torch.device("cuda", index), reason)


@cache
def _multi_device() -> Backend:
    return MultiDeviceBackend(lambda device: _on_cpu() if device.type == "cpu" else _on_gpu(device.index))


@cache
def cpu() -> Backend:
    """Return the CPU backend: ``native`` if the C++ extension was built, else the slow ``reference``.

    Raises:
        ConfigError: If ``HPC_FL_BACKEND`` names a backend that is unknown or was not built.
    """
    wanted = os.environ.get(BACKEND) or ("native" if library.find_library() else "reference")
    if wanted not in _CPU:
        raise ConfigError(f"{BACKEND}: {wanted!r} given, allowed: {', '.join(_CPU)}")
    return _CPU[wanted]()


@cache
def cuda(index: int | None = None) -> Backend:
    """Return the CUDA backend.

    Args:
        index: The GPU on which ``empty`` allocates. None means the GPU that is current at each call.

    Raises:
        ConfigError: If CuPy is not installed or finds no usable GPU.
    """
    return GpuBackend(Cuda(), torch.device("cuda") if index is None else torch.device("cuda", index))
