"""Control of the global PyTorch state that reproducible training depends on: generators and cuDNN."""

import random
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import numpy as np
import torch

from hpc_fl.core.rng import GLOBAL_GENERATORS, key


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


def restored_generators() -> ExitStack:
    """Return a context that restores the present global generators of Python, NumPy and torch at its end."""
    # The callbacks run in reverse order: acquire the lock, restore the states, release the lock.
    stack = ExitStack()
    stack.callback(GLOBAL_GENERATORS.release)
    with GLOBAL_GENERATORS:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state(legacy=False))  # noqa: NPY002
        for generator in (torch.default_generator, *torch.cuda.default_generators):
            stack.callback(generator.set_state, generator.get_state())
        if not torch.cuda.default_generators:  # CUDA is not initialised yet.
            stack.callback(_restore_pending_seeds, dict(vars(torch.cuda._lazy_seed_tracker)))
    stack.callback(GLOBAL_GENERATORS.acquire)  # Until the end, threads that load data may need the lock.
    return stack


def _restore_pending_seeds(pending: dict[str, Any]) -> None:
    """Restore the seeds queued for CUDA's initialisation, or apply them if that has happened."""
    tracker = torch.cuda._lazy_seed_tracker
    vars(tracker).update(pending)
    if torch.cuda.default_generators:
        for generator in torch.cuda.default_generators:
            generator.seed()  # CUDA starts with random seeds.
        for apply_seed, _ in filter(None, tracker.get_calls()):
            apply_seed()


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
