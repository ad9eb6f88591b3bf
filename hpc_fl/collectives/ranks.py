"""Turns the ranks that a caller names, such as a communicator or a process group, into a transport."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeAlias, cast

from hpc_fl.comm import runtime
from hpc_fl.comm.staging import with_staging
from hpc_fl.comm.transport import Transport

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch.distributed import ProcessGroup

Ranks: TypeAlias = "Transport | MPI.Comm | ProcessGroup"
"""A transport, an mpi4py communicator or a torch ProcessGroup. See :func:`transport_of`."""


def is_communicator(comm: Ranks) -> bool:
    """Return whether ``comm`` is a communicator or ProcessGroup, for which a new transport is opened."""
    return hasattr(comm, "Get_rank") or runtime.is_process_group(comm)


def transport_of(comm: Ranks) -> Transport:
    """Return a transport over ``comm`` that accepts host and device buffers. Every rank must call it.

    A communicator's ranks are monitored from now on, so that none can fail or exit while the others wait for
    it (:mod:`hpc_fl.comm.stall_detector`).
    """
    runtime.require_member(comm)
    if runtime.is_process_group(comm):
        from hpc_fl.comm.torch.process_groups import over_process_group

        return over_process_group(comm)
    if not is_communicator(comm):
        return with_staging(cast("Transport", comm))
    from hpc_fl.comm.mpi.library import watch_for_finalize
    from hpc_fl.comm.mpi.transport import MpiTransport
    from hpc_fl.comm.stall_detector import start_stall_detector

    communicator = cast("MPI.Comm", comm)
    runtime.warn_if_alone(communicator)
    watch_for_finalize()
    if communicator.Get_size() > 1:
        start_stall_detector(communicator)
    return MpiTransport(communicator)


@contextmanager
def borrowed_transport(comm: Ranks) -> Iterator[Transport]:
    """Yield :func:`transport_of` to a block that duplicates it, and then release a ProcessGroup's."""
    transport = transport_of(comm)
    try:
        yield transport
    finally:
        if runtime.is_process_group(comm):
            transport.close()
