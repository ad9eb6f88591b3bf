"""Tells the ranks of a script's process groups that one of them has exited.

Under torchrun, the launcher sees the exit code and the peers see closed connections. A rank that waits at its
exit (:mod:`hpc_fl.comm.exits`) shows neither, and torch's collectives are not among the calls that
:mod:`hpc_fl.comm.stalls` counts.
"""

import dis
import sys
import threading
import traceback
from contextlib import suppress
from datetime import timedelta
from types import FrameType
from typing import Final
from weakref import WeakSet

import torch
import torch.distributed as dist

from hpc_fl.comm.exits import WHEN_ALONE, on_exit_code
from hpc_fl.comm.group.members import with_subgroups
from hpc_fl.comm.guard import end_job
from hpc_fl.comm.process_group import backends_of
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import EXIT_OK, EXIT_RESUME

_UNUSED_TAG: Final = 2**31 - 1
PARTY_GROUPS: Final[WeakSet[dist.ProcessGroup]] = WeakSet()
"""The groups of the parties' meshes. Their connections outlive ``destroy_process_group``."""
HAS_FINISHED: Final = threading.Event()
"""Set while the latest training has its final model, which other ranks may be saving."""


def announce_departure(transport: Transport) -> None:
    """Keep the other ranks of ``transport`` from waiting for this one, should it exit alone.

    A ``sys.exit`` with an error ends an unfinished job. After any other exit, the rank closes its gloo
    connections, so that only ranks that still need it fail.
    """
    codes: set[int] = set()
    # The script's top-level frame shows at the exit whether the script ran to its end or raised.
    *_, (outermost_frame, _) = traceback.walk_stack(sys._getframe())

    def announce() -> None:
        for code in codes - {EXIT_OK, EXIT_RESUME}:
            if not HAS_FINISHED.is_set():
                end_job(transport, f"exited with code {code} while other ranks kept running", code)
        groups = set(PARTY_GROUPS)
        # A script that has succeeded may still have an exit handler that meets all ranks in a barrier.
        if EXIT_OK not in codes and not _has_returned(outermost_frame):
            groups.update(dist.distributed_c10d._world.pg_map)  # all groups that torch has registered
        for group in with_subgroups(groups):
            _close_connections(group)

    on_exit_code(codes.add)
    WHEN_ALONE.append(announce)


def _has_returned(frame: FrameType) -> bool:
    """Return whether a frame that has ended did so without an exception."""
    last_opcode = frame.f_code.co_code[frame.f_lasti]
    return dis.opname[last_opcode].startswith("RETURN")


def _close_connections(group: dist.ProcessGroup) -> None:
    """Close a group's gloo connections. torch has no call for that, but gloo does it after a timeout."""
    backend = backends_of(group).get("cpu")
    for peer in range(group.size()):  # A receive from a peer that has left fails before its timeout.
        if backend is not None and peer != group.rank():
            with suppress(RuntimeError):
                unused_buffer = torch.zeros(1, dtype=torch.float32, device="cpu")
                backend.recv([unused_buffer], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
