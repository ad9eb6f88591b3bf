"""Keeps the MPI ranks of a job on one host off the network. Only the standard library is imported.

Such ranks exchange their messages through shared memory, but MPI's TCP transports listen all the same. Each
rank decides for itself, because mpirun also finds hosts in schedulers and files that its caller cannot see.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from hpc_fl.comm.launch.mca import also_excluding, chosen_value

_SHARED_MEMORY: Final = frozenset(("sm", "vader", "shm", "mm", "posix", "sysv"))
"""The names of the shared-memory transports in Open MPI and UCX."""
_SIZES: Final = {"OMPI_COMM_WORLD_SIZE": "OMPI_COMM_WORLD_LOCAL_SIZE", "PMI_SIZE": "MPI_LOCALNRANKS"}
"""The variables with the number of ranks in the job and on this host, from Open MPI and from MPICH."""


def _default_variables() -> dict[str, str]:
    """Return the settings that keep MPI off the network, as far as the user's and the site's allow that."""
    # MPICH, Intel MPI and some components of Open MPI send through libfabric or UCX.
    variables = {name: os.environ.get(name, "lo") for name in ("FI_TCP_IFACE", "FI_SOCKETS_IFACE")}
    for name, selection, network in (
        ("UCX_TLS", os.environ.get("UCX_TLS"), "tcp"),
        # Open MPI's TCP transport listens on every address, whichever interface it is given.
        ("OMPI_MCA_btl", chosen_value("btl"), "tcp,ofi,uct,usnic,openib"),
    ):
        # A list of transports to use stands. Ranks that may not use shared memory need the network.
        named = (selection or "").lstrip("^").split(",")
        if not selection or (selection.startswith("^") and _SHARED_MEMORY.isdisjoint(named)):
            variables[name] = also_excluding(selection, network)
    return variables


def confine_to_host(*, may_spawn: bool = False) -> None:
    """Keep MPI off the network if mpirun has started all ranks on this host. Call this before MPI starts.

    A program that ``may_spawn`` processes usually starts as one rank, and reaches them only through TCP.
    """
    sizes = [(os.environ[job], os.environ.get(host)) for job, host in _SIZES.items() if job in os.environ]
    if may_spawn and any(in_job == "1" for in_job, _ in sizes):
        return
    if sizes and all(in_job == on_host for in_job, on_host in sizes):
        os.environ.update(_default_variables())


@contextmanager
def without_network() -> Iterator[None]:
    """Keep MPI off the network if a process without a launcher starts it within the block.

    The environment is restored, because such a process may go on to launch ranks on several hosts.
    """
    variables = _default_variables()
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)
