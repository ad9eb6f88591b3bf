"""The backends and the timeout of a torch ProcessGroup, for which torch has no public functions."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store


def backends_of(group: dist.ProcessGroup) -> dict[str, Any]:
    """Return the group's backend for each type of device, without TORCH_DISTRIBUTED_DEBUG's wrappers.

    A group that is written in Python is its own backend.
    """
    backends = {device.type: unwrapped(group._get_backend(device)) for device in group._device_types}
    if backends:
        return backends
    device_type = "cuda" if "nccl" in group.name().lower() else "cpu"
    return {device_type: group}


def unwrapped(backend: Any) -> Any:
    """Return a backend without the wrapper that TORCH_DISTRIBUTED_DEBUG puts around it."""
    return getattr(backend, "wrapped_pg", backend)


def uses_nccl(group: dist.ProcessGroup) -> bool:
    """Return whether one of the group's backends is NCCL."""
    return any("nccl" in backend.name().lower() for backend in backends_of(group).values())


def timeout_of(group: dist.ProcessGroup) -> float | None:
    """Return the timeout of a process group in seconds, or None if none of its backends reveals one."""
    options = [getattr(backend, "options", None) for backend in backends_of(group).values()]
    limits = [getattr(backend_options, "_timeout", None) for backend_options in options]
    return max((limit.total_seconds() for limit in limits if limit), default=None)


def new_backend(
    backend_type: Any, store: Store, rank: int, size: int, options: Any, device: torch.device | None
) -> Any:
    """Construct a backend. One of NCCL serves ``device``, and connects at its first operation."""
    if backend_type != getattr(dist, "ProcessGroupNCCL2", None):
        return backend_type(store, rank, size, options)
    # This implementation, the default since torch 2.15, would connect at once, on the GPU numbered `rank`.
    options.lazy_init = True
    return backend_type(store, rank, size, options, device)
