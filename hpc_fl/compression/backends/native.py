"""The backend that runs the C++ kernels (kernels/cpu) on host arrays."""

from collections.abc import Callable
from typing import Any, Final

import torch

from hpc_fl.compression.backends.backend import SIGNATURES, Backend, host_array
from hpc_fl.compression.backends.library import load
from hpc_fl.compression.backends.signature import Signature
from hpc_fl.errors import ConfigError

PER_THREAD: Final = 65_536
"""The minimum number of elements that is worth another thread, which takes about 10 us to start."""


class Native(Backend):
    """The C++ implementation of :class:`Backend`.

    Args:
        isa: The instruction set: ``portable``, ``avx2``, ``avx512`` or ``neon``. None selects the best.
        threads: The maximum number of threads per call. None uses ``torch.get_num_threads()``.
        per_thread: The minimum number of elements per thread.

    Raises:
        ConfigError: If the extension was not built or the processor lacks the instruction set.
    """

    name = "native"

    def __init__(
        self, isa: str | None = None, threads: int | None = None, per_thread: int = PER_THREAD
    ) -> None:
        module = load()
        self.isa = isa or list(module.sets)[-1]
        if self.isa not in module.sets:
            raise ConfigError(
                f"instruction set: {self.isa} given, this processor has {', '.join(module.sets)}"
            )
        max_threads = torch.get_num_threads if threads is None else lambda: threads
        for name, signature in SIGNATURES.items():
            call = _entry(getattr(module, name), signature, module.sets[self.isa], max_threads, per_thread)
            setattr(self, name, call)


def _entry(
    kernel: Callable[..., Any],
    signature: Signature,
    isa: int,
    max_threads: Callable[[], int],
    per_thread: int,
) -> Callable[..., Any]:
    """Wrap a compiled kernel as a backend method.

    The kernel validates its own arguments, because on small inputs validation in Python takes longer than the
    work. If it rejects them, nothing has been written: the signature then either converts tensors to arrays
    for a second attempt, or raises a precise error.
    """

    def call(*given: Any, **named: Any) -> Any:
        try:
            return kernel(isa, max_threads(), per_thread, *given, **named)
        except TypeError, ValueError:
            pass
        return kernel(isa, max_threads(), per_thread, *signature.check(host_array, given, named))

    return call
