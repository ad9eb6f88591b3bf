"""Transports over the ranks of a user's ProcessGroup."""

import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

from hpc_fl.comm.torch.mesh import first_line
from hpc_fl.comm.torch.rendezvous import Patience
from hpc_fl.comm.torch.transport import TorchTransport, connect
from hpc_fl.errors import ConfigError, DeadRanksError

_CONNECTED: Final = weakref.WeakKeyDictionary[dist.ProcessGroup, TorchTransport]()


def over_process_group(group: dist.ProcessGroup, host: str | None = None) -> TorchTransport:
    """Return a new transport over the members of `group`. Every member, and no other rank, must call it.

    The first call connects the ranks, and counts as a collective of the group. After it, the transport's
    traffic never mixes with calls on the group. The ranks stay connected while the group or an open transport
    is referenced. Connecting and each wait obey the group's timeout. GPU tensors use NCCL if the group does.
    In the first call, `host` replaces the host name, so that the ranks of one machine can play several nodes.
    """
    if group not in _CONNECTED:
        with watching(group) as patience:
            place = store_of(group), group.rank(), group.size()
            root = connect(*place, patience.seconds, nccl=uses_nccl(group), host=host, check=patience.check)
            root.close_when_unreferenced()
        _CONNECTED[group] = root
    _CONNECTED[group].limit_waits(timeout_of(group))
    return _CONNECTED[group].dup()


@contextmanager
def watching(group: dist.ProcessGroup) -> Iterator[Patience]:
    """Yield the limits of a wait for all members of `group`, in a block that they all enter.

    A store cannot tell that a rank has exited, but gloo's connections can. If the group has them, each rank
    therefore sends a byte to every other, and the check raises DeadRanksError if that has failed.
    """
    timeout, began = timeout_of(group), time.monotonic()
    gloo = next((one for one in _backends(group) if isinstance(one, dist.ProcessGroupGloo)), None)
    if gloo is None or group.size() == 1:
        yield Patience(timeout)
        return
    sent, received = torch.zeros(2, group.size(), dtype=torch.uint8, device="cpu")
    work = gloo.alltoall_base(received, sent, [], [])

    def finish() -> None:
        try:
            work.wait()
        except RuntimeError as error:
            raise DeadRanksError(
                "start: a rank of the process group has exited or given up before connecting, so see its "
                f"output. Every member must make the same calls. gloo says: {first_line(error)}",
                (),
            ) from None

    def check() -> None:
        # A timeout is left to the caller, whose error names the late ranks.
        if work.is_completed() and (timeout is None or time.monotonic() - began < timeout):
            finish()

    yield Patience(timeout, check)
    finish()


def timeout_of(group: dist.ProcessGroup) -> float | None:
    """Return the timeout of a process group in seconds, or None if none of its backends reveals one."""
    limits = [getattr(getattr(backend, "options", None), "_timeout", None) for backend in _backends(group)]
    return max((limit.total_seconds() for limit in limits if limit), default=None)


def _backends(group: dist.ProcessGroup) -> list[Any]:
    """Return the group's backends, without the wrappers that TORCH_DISTRIBUTED_DEBUG adds."""
    backends = map(group._get_backend, group._device_types)
    return [getattr(backend, "wrapped_pg", backend) for backend in backends]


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
