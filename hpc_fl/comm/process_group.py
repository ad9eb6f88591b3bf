"""The backends, timeout and store of a torch ProcessGroup, which no public function reveals."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

from hpc_fl.errors import ConfigError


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


def store_of(group: dist.ProcessGroup) -> Store:
    """Return the store of a process group. Raises ConfigError if this torch does not reveal it."""
    if hasattr(group, "get_group_store"):
        return group.get_group_store()
    if (backend_and_store := dist.distributed_c10d._world.pg_map.get(group)) is None:
        raise ConfigError(
            f"a ProcessGroup that was constructed directly needs torch 2.9, and this is {torch.__version__}. "
            "Create the group with init_process_group or new_group, or upgrade torch."
        )
    return backend_and_store[1]
