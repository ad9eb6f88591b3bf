"""Temporary changes to torch's process-wide choice of kernels: unfused attention, and checks without TF32."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from threading import Lock
from typing import Any, Final

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel


class SharedSetting:
    """A context for overlapping threads: the first to enter applies a setting, and the last restores it."""

    def __init__(self, setting: Callable[[], AbstractContextManager[object]]) -> None:
        self._setting = setting
        self._lock = Lock()
        self._users = 0
        self._applied = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._applied.enter_context(self._setting())
            self._users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._applied.close()


@contextmanager
def _full_precision() -> Iterator[None]:
    """Turn TF32 off in both of torch's interfaces, since reading the older one raises if they disagree."""
    backends: Any = torch.backends
    with ExitStack() as restore:
        # Once set, cuDNN's precision cannot return to its default. Without cuDNN, convolutions and recurrent
        # layers follow the precision of matrix products.
        restore.callback(setattr, backends.cudnn, "enabled", backends.cudnn.enabled)
        backends.cudnn.enabled = False
        for matmul in (backends.cuda.matmul, backends.mkldnn.matmul):
            # "none" makes a backend inherit its parent's precision. If that leaves the value as it was,
            # "none" is what must be restored, or later changes of the parent would no longer apply.
            before = matmul.fp32_precision
            matmul.fp32_precision = "none"
            is_inherited = matmul.fp32_precision == before
            restore.callback(setattr, matmul, "fp32_precision", "none" if is_inherited else before)
            matmul.fp32_precision = "ieee"
        restore.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision("highest")
        yield


_FULL_PRECISION: Final = SharedSetting(_full_precision)
_MATH_ATTENTION: Final = SharedSetting(lambda: sdpa_kernel(SDPBackend.MATH))


def batchable_attention(device: torch.device) -> AbstractContextManager[None]:
    """Return a context in which attention on a GPU takes the math backend, as ``vmap`` needs.

    A fused kernel draws its own dropout mask, and keeps what its backward pass needs only if an input has
    ``requires_grad``, which ``vmap`` hides.
    """
    return nullcontext() if device.type == "cpu" else _MATH_ATTENTION


def agrees_despite_tf32(device: torch.device, compare: Callable[[], bool]) -> bool:
    """Return whether a comparison of two computations passes, repeating it without TF32 if it fails on a GPU.

    TF32 keeps 10 bits of an operand, and cuDNN and cuBLAS decide for each shape whether to use it.
    """
    agrees = compare()
    if agrees or device.type != "cuda":
        return agrees
    with _FULL_PRECISION:
        return compare()
