"""The clock, the memory and the flat buffers of the GPU benchmark's runs. Without a GPU, they use the CPU."""

import ctypes
import gc
import json
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from hpc_fl.core.arithmetic import ceil_div

NAME: Final = "cuda" if torch.cuda.is_available() else "cpu"
IS_GPU: Final = NAME == "cuda"
_ALIGNMENT: Final = 64
"""The float32 values in 256 bytes, which is the alignment of CUDA's allocations."""


def now() -> float:
    """Wait for the device, and return the Unix time, which is also the clock of a run's records."""
    if IS_GPU:
        torch.cuda.synchronize()
    return time.time()


def phases(began: float, marks: Sequence[float], ended: float) -> dict[str, Any]:
    """Divide a run's seconds. ``marks`` has the start of the first round, and the end of every round."""
    rounds = [end - start for start, end in pairwise(marks)]
    return {"start": marks[0] - began, "rounds": rounds, "end": ended - marks[-1], "whole run": ended - began}


def read_lines(file: Path) -> list[dict[str, Any]]:
    """Return the objects of a JSON Lines file."""
    return [json.loads(line) for line in file.read_text().splitlines()]


def marks_of(records: Sequence[dict[str, Any]]) -> list[float]:
    """Return the marks of a run of ``train``. A round's record precedes its checkpoint."""
    first = records[0]
    return [first["time"] - first["round_seconds"], *(record["time"] for record in records)]


def is_usable() -> bool:
    """Return whether the device still works. A failed capture or kernel can spoil it for the process."""
    try:
        torch.rand(1, device=NAME).item()
    except RuntimeError:
        return False
    return True


def release_memory() -> None:
    """Free what earlier runs have left in the allocators' caches, and reset the GPU's peak."""
    gc.collect()
    if IS_GPU:
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
        if empty_pinned_cache := getattr(torch._C, "_host_emptyCache", None):
            empty_pinned_cache()
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def gpu_peak() -> int:
    """Return the most bytes that torch has had allocated since :func:`release_memory`."""
    return torch.cuda.max_memory_allocated() if IS_GPU else 0


@contextmanager
def resident_samples() -> Iterator[list[int]]:
    """Sample this process's resident bytes ten times a second. The kernel's peak would span all runs."""

    def resident() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def sample() -> None:
        while not ended.wait(0.1):
            samples.append(resident())

    samples = [resident()]
    ended = threading.Event()
    threading.Thread(target=sample, daemon=True).start()
    try:
        yield samples
    finally:
        ended.set()


def flatten(parameters: Sequence[nn.Parameter]) -> Tensor:
    """Make float32 parameters aligned views of one buffer, and return the buffer."""
    sizes = [ceil_div(parameter.numel(), _ALIGNMENT) * _ALIGNMENT for parameter in parameters]
    flat = torch.zeros(sum(sizes), device=NAME)
    for parameter, part in zip(parameters, torch.split(flat, sizes), strict=True):
        parameter.data = part[: parameter.numel()].view_as(parameter).copy_(parameter.data)
    return flat
