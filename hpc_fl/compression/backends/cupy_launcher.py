"""Compiles the CUDA kernels at first use and launches them on CuPy's current stream.

Binaries are cached in CuPy's cache folder under a hash of the source, options, compiler version and GPU
architecture, so later processes do not compile again. Without a writable folder, each process compiles.
"""

import logging
import os
import sys
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.compression.backends.library import kernels_folder
from hpc_fl.compression.backends.signature import Array
from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import ConfigError

# No fused multiply-add and no flushing of subnormals, so that results are bitwise identical to the CPU's.
OPTIONS: Final = ("--std=c++17", "--fmad=false", "--ftz=false")
MIN_COMPUTE_CAPABILITY: Final = 70
"""The minimum compute capability, times ten. The kernels need ``__nanosleep`` to wait for other blocks."""
BLOCKS_PER_PROCESSOR: Final = 8
INSTALL: Final = "pip install 'hpc_fl[gpu]', or 'hpc_fl[gpu12]' beside a torch for CUDA 12"
NULL: Final = np.uint64(0)
_warn_once: Final = cache(logging.getLogger(__name__).warning)


def import_cupy() -> Any:
    """Return the ``cupy`` module, or raise a :class:`ConfigError` that says how to install it."""
    # Every launch comes here, so the usual case makes no Python call.
    if (sys.modules.get("cupy") is None or torch.version.hip) and (reason := why_no_cupy()):
        raise ConfigError(reason)
    return __import__("cupy")  # Unlike sys.modules, this waits if another thread is still importing it.


def why_no_cupy() -> str:
    """Return why the CUDA kernels cannot be used in this process, or "" if CuPy is there to run them."""
    if torch.version.hip:
        return "the kernels are written for NVIDIA's GPUs, and this torch is built for AMD's"
    is_there = sys.modules["cupy"] is not None if "cupy" in sys.modules else _can_import_cupy()
    return "" if is_there else f"the kernels on a GPU need CuPy: {INSTALL}"


@cache
def _can_import_cupy() -> bool:
    try:
        import_module("cupy")
    except ImportError:
        return False
    return True


def source(file: str) -> str:
    """Return kernels/cuda/``file``.cu with its headers inlined, or raise :class:`ConfigError` if missing."""
    cuda = kernels_folder() / "cuda"
    if not cuda.is_dir():
        raise ConfigError(f"the CUDA kernels were not installed: {cuda} does not exist")
    text = (cuda / f"{file}.cu").read_text()
    for header in ("codes.cuh", "common.cuh"):  # The first includes the second.
        text = text.replace(f'#include "{header}"\n', (cuda / header).read_text())
    return text.replace("#pragma once\n", "")


class CupyLauncher:
    """Compiles and launches the CUDA kernels with CuPy. The tests replace it with a SIMT interpreter."""

    def __init__(self) -> None:
        """Create the launcher, or raise :class:`ConfigError` if CuPy or a usable GPU is missing."""
        self._cupy = import_cupy()
        if not self._cupy.cuda.is_available():
            raise ConfigError("CuPy finds no GPU: move the buffers to the CPU, or see `nvidia-smi`")
        self._architecture()
        self._modules: dict[tuple[int, str], Any] = {}
        self._kernels: dict[tuple[int, str], Any] = {}
        self._resident: dict[int, int] = {}

    @property
    def resident(self) -> int:
        """The number of 256-thread blocks that fill the current device."""
        device = self._cupy.cuda.Device()
        if device.id not in self._resident:
            processors = device.attributes["MultiProcessorCount"]
            self._resident[device.id] = processors * BLOCKS_PER_PROCESSOR
        return self._resident[device.id]

    def place(self) -> Hashable:
        """Return the calling thread's current (device id, stream pointer)."""
        return self._cupy.cuda.runtime.getDevice(), self._cupy.cuda.get_current_stream().ptr

    def empty(self, shape: int | tuple[()], dtype: str) -> Array:
        return self._cupy.empty(shape, dtype)

    def zero(self, array: Array) -> None:
        if array.nbytes:
            array.data.memset_async(0, array.nbytes)

    def launch(self, file: str, kernel: str, grid: int, block: int, args: tuple[Any, ...]) -> None:
        """Enqueue ``kernel`` of kernels/cuda/``file``.cu. ``args`` are arrays, None or NumPy scalars."""
        self._function(file, kernel)((grid,), (block,), tuple([NULL if x is None else x for x in args]))

    def prepare(
        self, file: str, kernel: str, grid: int, block: int, args: tuple[Any, ...]
    ) -> Callable[[], object]:
        """Return a function that repeats :meth:`launch` on the present stream, without any Python code."""
        arguments = tuple([NULL if x is None else x for x in args])
        stream = self._cupy.cuda.get_current_stream()
        return partial(self._function(file, kernel), (grid,), (block,), arguments, stream=stream)

    def _function(self, file: str, kernel: str) -> Any:
        """Return a kernel on the current GPU, and compile or load its file at the first use."""
        device = self._cupy.cuda.runtime.getDevice()
        function = self._kernels.get((device, kernel))
        if function is None:
            if (device, file) not in self._modules:
                module = self._cupy.cuda.Module()
                module.load(self._compiled(source(file)))
                self._modules[device, file] = module
            function = self._kernels[device, kernel] = self._modules[device, file].get_function(kernel)
        return function

    def _architecture(self) -> str:
        """Return the current GPU's compute capability, such as "90". Raise ConfigError below 7.0."""
        device = self._cupy.cuda.Device()
        capability: str = device.compute_capability
        if int(capability) < MIN_COMPUTE_CAPABILITY:
            raise ConfigError(
                f"GPU {device.id} has compute capability {capability[:-1]}.{capability[-1]}, "
                "the kernels need 7.0 (Volta) or newer: move the buffers to the CPU"
            )
        return capability

    def _compiled(self, text: str) -> bytes:
        """Return the cubin of ``text``, from the cache if possible. ``RawModule`` would force -ftz=true."""
        cuda = self._cupy.cuda
        cache_key = repr((text, OPTIONS, self._architecture(), cuda.nvrtc.getVersion()))
        name = f"hpc_fl-{_digest(cache_key.encode())}"
        folder = _cache_folder()
        with suppress(OSError):
            if folder:
                for path in folder.glob(f"{name}-*.cubin"):
                    binary = path.read_bytes()
                    if path.stem.endswith(_digest(binary)):  # A damaged file does not match its name.
                        return binary

        # CuPy takes the binary's last byte, a zero, for the end of a string and drops it.
        binary = bytes(cuda.compiler.compile_using_nvrtc(text, OPTIONS)[0]) + b"\0"
        if folder is not None:
            _store(folder / f"{name}-{_digest(binary)}.cubin", binary)
        return binary

    def host(self, array: Array) -> NDArray[Any]:
        """Wait for the stream and return a host copy of ``array``."""
        copied: NDArray[Any] = array.get()
        return copied


def _digest(data: bytes) -> str:
    return sha256(data).hexdigest()[:32]


def _cache_folder() -> Path | None:
    """Return CuPy's cache folder, or None if the user has turned that cache off or has no home."""
    if os.environ.get("CUPY_CACHE_IN_MEMORY") == "1":
        return None
    with suppress(RuntimeError):
        return Path(os.environ.get("CUPY_CACHE_DIR") or "~/.cupy/kernel_cache").expanduser()
    return None


def _store(path: Path, binary: bytes) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_durably(path, binary, concurrent=True)
    except OSError as error:
        _warn_once(
            f"Compiled kernels cannot be kept in {path.parent} ({error.strerror}), so every process compiles "
            "them again. Set CUPY_CACHE_DIR to a folder that you can write."
        )
