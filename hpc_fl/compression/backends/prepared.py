"""Launches of CUDA kernels whose arguments are validated and converted once, and then repeated."""

from collections.abc import Callable
from typing import Any

import torch

from hpc_fl.compression.backends.cuda import THREADS, Cuda
from hpc_fl.compression.backends.cupy_launcher import import_cupy
from hpc_fl.compression.backends.device import on_device
from hpc_fl.compression.backends.gpu import GpuBackend
from hpc_fl.compression.backends.signature import Array

Launch = Callable[[], object]


class KernelRecorder(Cuda):
    """Turns calls of kernels into launches on the stream that is current now. Nothing runs until then.

    It serves the kernels of nearest rounding, 1-bit and top-k, for which the host does not wait.

    Attributes:
        flag: A byte (1,) on the GPU that a launch sets if it meets a NaN. The caller zeroes it.
    """

    def __init__(self, device: torch.device) -> None:
        with on_device(device):
            super().__init__()
            # The kernels' four status words. The first is the error code, whose lowest byte is the flag.
            words = torch.zeros(4, dtype=torch.int64, device=device)
            self.flag = words.view(torch.uint8)[:1]
            self._words = import_cupy().from_dlpack(words).view("uint64")
        self._backend = GpuBackend(self, device)
        self._launches: list[Launch] = []

    def prepare(self, kernel: str, *arguments: Any) -> list[Launch]:
        """Return the launches of a method of ``Backend``. They keep the memory of its tensors alive."""
        # The backend validates the arguments and calls this object's method, whose _run only records.
        getattr(self._backend, kernel)(*arguments)
        launches = self._launches
        self._launches = []
        return launches

    def check(self) -> None:
        """Do nothing, because errors go to :attr:`flag`."""

    def _status(self, *, take: bool = False) -> Array:
        return self._words

    def _next_hint(self, hint: Array) -> Array:
        return hint  # No hint changes a result, so a rollback need not restore it.

    def _zeros(self, purpose: str, words: int) -> Array:
        zeros = self._memory(purpose, words, "uint64")[:words]
        # The workspace must be zeroed in every repetition, so the zeroing is recorded too.
        self._launches.append(torch.utils.dlpack.from_dlpack(zeros.view("int64")).zero_)
        return zeros

    def _run(self, file: str, kernel: str, grid: int, args: tuple[Any, ...], block: int = THREADS) -> None:
        self._launches.append(self._launcher.prepare(file, kernel, grid, block, args))
