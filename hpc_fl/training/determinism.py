"""Control of the global PyTorch state that reproducible training depends on: generators and cuDNN."""

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import torch

from hpc_fl.core.rng import key


def default_generators(devices: Iterable[torch.device]) -> list[torch.Generator]:
    """Return the default CPU generator, followed by the default generator of each GPU in ``devices``."""
    indices = [device.index for device in devices if device.type == "cuda"]
    return [torch.default_generator, *(torch.cuda.default_generators[index] for index in indices)]


def seed_generators(seed: int, devices: Iterable[torch.device]) -> None:
    """Seed the default generators of the CPU and of the GPUs that hold a model.

    A GPU's seed depends on its position in ``devices`` and not on its index. Layers on different GPUs
    therefore draw independent dropout masks, and a run that resumes on other GPUs draws the same masks.

    Args:
        seed: An unsigned 64-bit seed.
        devices: The distinct devices of the model's tensors, usually ``model.devices``.
    """
    for position, generator in enumerate(default_generators(devices)):
        generator.manual_seed(key(seed, position) if position else seed)


_CUDNN_LOCK: Final = threading.Lock()
_CUDNN_SETTINGS: Final[list[tuple[bool, bool]]] = []
"""A stack shared by all threads, so the run that ends last restores the settings that the first one found."""


@contextmanager
def deterministic_cudnn(devices: Iterable[torch.device], *, enabled: bool = True) -> Iterator[None]:
    """Restrict cuDNN to deterministic algorithms within the block, then restore the caller's settings.

    Autotuning (``cudnn.benchmark``) is turned off too, because it can choose another algorithm in each run.

    Args:
        devices: The devices of the run. No setting changes unless one of them is a GPU.
        enabled: If false, cuDNN instead times all its algorithms for each new shape, and takes the fastest.
            torch never tunes a shape that it has run before, so trial passes belong in such a block too.
    """
    if all(device.type != "cuda" for device in devices):
        yield
        return
    cudnn = torch.backends.cudnn
    with _CUDNN_LOCK:
        _CUDNN_SETTINGS.append((cudnn.deterministic, cudnn.benchmark))
        cudnn.deterministic = enabled
        cudnn.benchmark = not enabled
    try:
        yield
    finally:
        with _CUDNN_LOCK:
            cudnn.deterministic, cudnn.benchmark = _CUDNN_SETTINGS.pop()
