"""Transports over the ranks of a user's ProcessGroup."""

import weakref
from typing import Final

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

from hpc_fl.comm.torch.transport import TorchTransport, connect
from hpc_fl.errors import ConfigError

_CONNECTED: Final = weakref.WeakKeyDictionary[dist.ProcessGroup, TorchTransport]()


def over_process_group(group: dist.ProcessGroup, host: str | None = None) -> TorchTransport:
    """Return a new transport over the members of `group`. Every member, and no other rank, must call it.

    Only the group's store is used, so the transport's traffic never mixes with calls on the group. The ranks
    connect once, and stay connected while the group exists. GPU tensors use NCCL if the group does.
    In the first call, `host` replaces the host name, so that the ranks of one machine can play several nodes.
    """
    if group not in _CONNECTED:
        root = connect(store_of(group), group.rank(), group.size(), nccl=uses_nccl(group), host=host)
        _CONNECTED[group] = root
        weakref.finalize(group, root.close_from_finalizer).atexit = False
    return _CONNECTED[group].dup()


def store_of(group: dist.ProcessGroup) -> Store:
    """Return the store of a process group. Raises ConfigError if this torch does not reveal it."""
    if hasattr(group, "get_group_store"):
        return group.get_group_store()
    if (known := dist.distributed_c10d._world.pg_map.get(group)) is None:
        raise ConfigError(
            f"a ProcessGroup that was constructed directly needs torch 2.9, and this is {torch.__version__}. "
            "Create the group with init_process_group or new_group, or upgrade torch."
        )
    return known[1]


def uses_nccl(group: dist.ProcessGroup) -> bool:
    """Return whether one of the group's backends is NCCL."""
    backends = [group._get_backend(device).name() for device in group._device_types] or [group.name()]
    return any("nccl" in name.lower() for name in backends)
