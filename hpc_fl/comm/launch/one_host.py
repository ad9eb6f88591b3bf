"""Keeps the MPI ranks of a job on one host off the network. Only the standard library is imported.

Such ranks exchange their messages through shared memory, but MPI's TCP transports listen all the same. Each
rank decides for itself, because mpirun also finds hosts in schedulers and files that its caller cannot see.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_BTL: Final = "OMPI_MCA_btl"
_WITHOUT_NETWORK: Final = {
    # Open MPI's TCP transport listens on every address, whichever interface it is given.
    _BTL: "^tcp,ofi,uct,usnic,openib",
    # MPICH, Intel MPI and some components of Open MPI send through UCX or libfabric.
    "UCX_TLS": "^tcp",
    "FI_TCP_IFACE": "lo",
    "FI_SOCKETS_IFACE": "lo",
}
_SIZES: Final = {"OMPI_COMM_WORLD_SIZE": "OMPI_COMM_WORLD_LOCAL_SIZE", "PMI_SIZE": "MPI_LOCALNRANKS"}
"""The variables with the number of ranks in the job and on this host, from Open MPI and from MPICH."""


def _default_variables() -> dict[str, str]:
    """Return the settings that keep MPI off the network, without those that the user has chosen."""
    variables = {name: value for name, value in _WITHOUT_NETWORK.items() if name not in os.environ}
    with suppress(OSError, RuntimeError):  # There is no such file, or no home folder.
        parameters = Path("~/.openmpi/mca-params.conf").expanduser().read_text(errors="replace")
        if re.search(r"^\s*btl\s*=", parameters, re.MULTILINE):
            variables.pop(_BTL, None)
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
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
