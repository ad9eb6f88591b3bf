"""Transports over the ranks of a user's ProcessGroup."""

import gc
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
import torch.distributed as dist

from hpc_fl.comm.process_group import backends_of, timeout_of, uses_nccl
from hpc_fl.comm.torch.mesh import Lease, first_line
from hpc_fl.comm.torch.rendezvous import Patience
from hpc_fl.comm.torch.transport import TorchTransport, connect
from hpc_fl.errors import DeadRanksError

_CONNECTED: Final = weakref.WeakKeyDictionary[dist.ProcessGroup, TorchTransport]()
_LEASES: Final = weakref.WeakKeyDictionary[Lease, weakref.ref[dist.ProcessGroup]]()
"""The connections that are still referenced, with their groups, if torch.distributed has created those."""


def over_process_group(group: dist.ProcessGroup, host: str | None = None) -> TorchTransport:
    """Return a new transport over the members of `group`. Every member, and no other rank, must call it.

    The first call connects the ranks, and counts as a collective of the group. After it, the transport's
    traffic never mixes with calls on the group. The ranks stay connected while the group or an open transport
    is referenced. Connecting and each wait obey the group's timeout. GPU tensors use NCCL if the group does.
    In the first call, `host` replaces the host name, so that the ranks of one machine can play several nodes.
    """
    if group not in _CONNECTED:
        existing = dist.distributed_c10d._world.pg_map
        if any(group_ref() not in existing for group_ref in list(_LEASES.values())):
            # A destroyed group's reductions have reference cycles, and Python seldom collects old objects.
            gc.collect()
        with watching(group) as patience:
            root = connect(
                group.get_group_store(),
                group.rank(),
                group.size(),
                patience.seconds,
                nccl=uses_nccl(group),
                host=host,
                check=patience.check,
            )
            lease = root.close_when_unreferenced()
        if group in existing:
            _LEASES[lease] = weakref.ref(group)
        _CONNECTED[group] = root
    _CONNECTED[group].limit_waits(timeout_of(group))
    return _CONNECTED[group].dup()


@contextmanager
def watching(group: dist.ProcessGroup) -> Iterator[Patience]:
    """Yield the limits of a wait for all members of `group`, in a block that they all enter.

    A store cannot tell that a rank has exited, but gloo's connections can. If the group has them, each rank
    therefore sends a byte to every other, and the check raises DeadRanksError if that has failed.
    """
    timeout = timeout_of(group)
    began = time.monotonic()
    backends = backends_of(group).values()
    gloo: Any = next((backend for backend in backends if isinstance(backend, dist.ProcessGroupGloo)), None)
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
