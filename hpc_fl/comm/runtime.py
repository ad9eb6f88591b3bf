"""Start-up of a rank: the choice and creation of the transport, thread counts and allocator settings.

Only the standard library is imported at module level, so that a launcher can call `launched()` cheaply.
"""

import ctypes
import logging
import os
import sys
from functools import cache
from hashlib import blake2b
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final, TypeAlias, TypeGuard, cast

from hpc_fl.comm.guard import StopSignals, guard
from hpc_fl.comm.inherited import is_inherited
from hpc_fl.comm.launch.allocation import available_cores
from hpc_fl.comm.launch.liveness import sign_in
from hpc_fl.comm.launchers import (
    Launch,
    as_srun_tasks,
    claim_launch,
    connectable_launch,
    is_subprocess_of_rank,
    launched,
    sized_launch,
)
from hpc_fl.comm.membership_protocol import TICKET_VARIABLE
from hpc_fl.comm.mpi.library import initialise, open_mpi_defaults, watch_for_finalize
from hpc_fl.errors import ConfigError, TransportError

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch.distributed import ProcessGroup

    from hpc_fl.comm.transport import Transport

__all__ = ["Launch", "StopSignals", "available_cores", "guard", "launched", "set_threads", "start", "ulfm"]

logger = logging.getLogger(__name__)

Communicator: TypeAlias = "MPI.Comm | ProcessGroup"

FAULT_TOLERANT_TRANSPORTS: Final = frozenset(("auto", "mpi"))
"""The values of ``comm.transport`` that report dead ranks under ULFM. Otherwise mpirun ends the job."""

_ULFM: Final = "OMPI_MCA_mpi_ft_enable"


def ulfm() -> bool:
    """Return whether Open MPI started this rank with ULFM, under which the job outlives a dead rank."""
    return os.environ.get(_ULFM) == "1"


def check_installed(transport: str) -> None:
    """Raise ConfigError where `transport` needs a package that is not installed; imports nothing."""
    if transport == "horovod" and find_spec(transport) is None:
        raise ConfigError(
            "comm.transport: got 'horovod', which is not installed; run: bash scripts/install_horovod.sh"
        )


def is_process_group(comm: object) -> "TypeGuard[ProcessGroup]":
    """Return whether `comm` is a process group of torch.distributed, without importing torch."""
    return isinstance(comm, getattr(sys.modules.get("torch.distributed"), "ProcessGroup", ()))


def require_member(comm: object) -> None:
    """Raise TransportError for the number that `new_group` returns to the ranks outside the group."""
    if isinstance(comm, int):
        raise TransportError("this rank is not a member of the process group; only its members may pass it")


def choose_transport(requested: str, comm: "Communicator | None" = None) -> str:
    """Resolve a value of ``comm.transport`` into "mpi", "horovod" or "torch" for the ranks of `comm`.

    Raises:
        ConfigError: If the requested transport needs MPI, which cannot connect these ranks.
    """
    reason = _why_only_torch(comm)
    if requested == "auto":
        return "torch" if reason else "mpi"
    if reason and requested != "torch":
        raise ConfigError(
            f"comm.transport: got {requested!r}, which needs MPI, but {reason}. Set comm.transport to auto "
            "or torch, or start the ranks with mpirun."
        )
    return requested


def _why_only_torch(comm: "Communicator | None") -> str:
    """Return the reason why MPI cannot connect these ranks, or "" if it can."""
    if comm is not None:
        return "the ranks are given as a ProcessGroup" if is_process_group(comm) else ""
    launch = launched()
    if launch is not None and launch.needs_torch:
        return f"the ranks were started by {launch.by}"
    return ""


def start(
    comm: "Communicator | None" = None,
    timeout: float | None = None,
    transport: str = "auto",
    interface: str | None = None,
) -> "Transport":
    """Create the transport of this run. Every rank must call it.

    The transport accepts host and device buffers. From now on the process keeps freed memory for reuse, and a
    rank that fails or exits ends the other ranks too (:mod:`hpc_fl.comm.stalls`).

    Args:
        comm: The ranks to use, as an mpi4py communicator or a ProcessGroup. By default these are all ranks of
            the launcher, or else this process alone. A subprocess of a rank that has connected runs alone.
        timeout: The limit in seconds of each blocking call. None waits for ever.
        transport: "mpi", "horovod", "torch", or "auto", which is "torch" under torchrun and for a
            ProcessGroup, and otherwise "mpi". A process that runs alone uses none of them.
        interface: The network interface on which the torch transport listens if there are several hosts.

    Returns:
        A transport that the caller must close.

    Raises:
        ConfigError: If the transport is not installed or cannot connect the ranks, for example because the
            launcher belongs to another MPI library, or is that of an elastic job on the store backend.
        TransportError: If this rank is not a member of the ProcessGroup.

    Example:
        ```python
        transport = start()  # under mpirun, srun or torchrun
        transport.allreduce(buffer)
        transport.close()
        ```
    """
    require_member(comm)
    is_subprocess_of_worker = is_inherited([TICKET_VARIABLE])
    if comm is None and os.environ.get(TICKET_VARIABLE) and not is_subprocess_of_worker:
        raise ConfigError(
            "hpc-fl run --elastic started this process, so its ranks can change and have no fixed transport. "
            "Use ElasticDiLoCo, hvd.elastic.run or train(elastic=True), or start it without --elastic."
        )
    keep_freed_memory()

    if is_process_group(comm):  # Only the group's members are here, and starting MPI takes all ranks.
        launch = launched()
    elif comm is None and transport == "auto":  # This may fall back to torch if MPI misses srun's tasks.
        launch = connectable_launch()
    else:
        launch = sized_launch()
    if comm is None and launch is None:
        from hpc_fl.comm.threads.transport import solo

        if is_subprocess_of_worker or is_subprocess_of_rank():
            _warn_once("This process was started by a rank of a job, so it runs alone, as rank 0 of 1.")
        return solo()

    claim_launch()
    if started := _start_without_mpi(comm, launch, timeout, transport, interface):
        # The requested transport is checked only now, because connected ranks print an error only once.
        try:
            choose_transport(transport, comm)
        except ConfigError:
            started.close()
            raise
        return started

    world = _start_mpi(cast("MPI.Comm | None", comm), launch)
    if transport == "torch":
        from hpc_fl.comm.torch.bootstrap import over_mpi

        return over_mpi(world, timeout, interface)
    check_installed(transport)
    create_transport = TRANSPORTS[choose_transport(transport, world)]
    if world.Get_size() == 1:
        return create_transport(world, timeout)
    from hpc_fl.comm.stall_detector import start_stall_detector

    with start_stall_detector(world).collective("start"):
        return create_transport(world, timeout)


def _start_without_mpi(
    comm: "Communicator | None",
    launch: Launch | None,
    timeout: float | None,
    transport: str,
    interface: str | None,
) -> "Transport | None":
    """Start the torch transport if MPI cannot, or need not, introduce the ranks. Otherwise return None."""
    if is_process_group(comm):
        from hpc_fl.comm.torch.bootstrap import over_group

        return over_group(comm, timeout, interface)
    if comm is None and launch and (launch.needs_torch or (transport == "torch" and as_srun_tasks(launch))):
        from hpc_fl.comm.torch.bootstrap import over_launch

        return over_launch(launch, range(launch.size), timeout, interface)
    return None


def is_torch(transport: "Transport") -> bool:
    """Return whether a transport runs over torch.distributed."""
    return transport.name.startswith("torch.distributed")


def _start_mpi(comm: "MPI.Comm | None", launch: Launch | None) -> "MPI.Comm":
    """Initialise MPI, and return `comm` or else MPI's world."""
    os.environ.update(open_mpi_defaults())
    initialise()
    from mpi4py import MPI

    from hpc_fl.comm import stall_detector  # noqa: F401 - its exit handler must run after that of sign_in

    if launch is not None:
        sign_in(launch.rank)
    if comm is not None:
        warn_if_alone(comm)
        return comm
    if launch is not None and launch.size != (size := MPI.COMM_WORLD.Get_size()):
        raise ConfigError(
            f"{launch.by} started {launch.size} ranks, {MPI.get_vendor()[0]} sees {size}: use the mpirun of "
            "the MPI that mpi4py uses (inside sbatch too), srun --mpi=pmix where it works, or "
            "comm.transport=torch. With srun, you can also export RANK, WORLD_SIZE and MASTER_ADDR."
        )
    return MPI.COMM_WORLD


def warn_if_alone(comm: "MPI.Comm") -> None:
    """Warn, once, if `comm` has one rank only because torchrun and not mpirun started the job."""
    from mpi4py import MPI

    launch = launched()
    if launch is not None and launch.needs_torch and MPI.COMM_WORLD.Get_size() == 1 and comm != MPI.COMM_SELF:
        _warn_once(
            f"MPI.COMM_WORLD has one rank, but {launch.by} started {launch.size}, so rank {launch.rank} "
            "exchanges nothing with the others. Pass torch.distributed.group.WORLD or no communicator."
        )


_warn_once: Final = cache(logger.warning)


_TRIM_THRESHOLD: Final = -1, 128 << 20
"""The mallopt(3) option and value for the free bytes at the heap's top that glibc may keep."""
_MMAP_THRESHOLD: Final = -3, 32 << 20
"""The mallopt(3) option and value (glibc's maximum) for the block size from which mmap is used."""
_MALLOC_VARIABLES: Final = (
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_TOP_PAD_",
    "GLIBC_TUNABLES",
)


def keep_freed_memory() -> bool:
    """Tell glibc to keep freed memory in the process, which avoids page faults in every round.

    By default glibc trims its heap as soon as twice the largest block is free, and maps blocks of up to 32 MB
    one by one. Depending on the heap's layout, every round then touches new pages, which can take a third of
    a round of one millisecond. A replacement allocator is not affected.

    Returns:
        Whether the options were set. They are not if the environment configures malloc, or if the C library
        has no mallopt.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None or any(name in os.environ for name in _MALLOC_VARIABLES):
        return False
    mallopt.argtypes = (ctypes.c_int, ctypes.c_int)
    return bool(mallopt(*_MMAP_THRESHOLD) and mallopt(*_TRIM_THRESHOLD))


def _over_mpi(comm: "MPI.Comm", timeout: float | None) -> "Transport":
    from hpc_fl.comm.mpi.transport import MpiTransport

    watch_for_finalize()
    return MpiTransport(comm, timeout)


def _over_horovod(comm: "MPI.Comm", timeout: float | None) -> "Transport":
    from hpc_fl.comm.horovod.engine import load_horovod

    load_horovod()  # before anything that has to be undone

    from hpc_fl.comm.horovod.transport import HorovodTransport

    return HorovodTransport(comm, _over_mpi(comm, timeout), timeout)


TRANSPORTS: Final = {"mpi": _over_mpi, "horovod": _over_horovod}
"""The factories of the transports that run over an MPI communicator, by value of ``comm.transport``."""


def set_threads(transport: "Transport", threads: int | None) -> int:
    """Set the number of torch and OpenMP threads in this process. Every rank must call this.

    If torch is not imported yet, the number is left in OMP_NUM_THREADS.

    Args:
        transport: The ranks of the job.
        threads: The number of threads. None uses OMP_NUM_THREADS, or else divides the available cores among
            the ranks on this machine that have the same CPU affinity.

    Returns:
        The number that was set.

    Raises:
        ConfigError: If `threads` is less than 1.
    """
    import numpy as np

    if threads is not None and threads < 1:
        raise ConfigError(f"threads: {threads} given, 1 or more expected")

    # Ranks with the same host and CPU affinity share their cores.
    cores = available_cores()
    place = f"{os.uname().nodename} {sorted(os.sched_getaffinity(0))}"
    place_hash = np.frombuffer(blake2b(place.encode(), digest_size=8).digest(), np.int64)
    place_hashes = np.zeros(transport.size, np.int64)
    transport.allgather(place_hash, place_hashes)
    sharing_ranks = int((place_hashes == place_hash[0]).sum())
    share = max(1, cores // sharing_ranks)

    omp_setting = os.environ.get("OMP_NUM_THREADS", "")
    omp_threads = int(omp_setting) if omp_setting.isdecimal() else 0
    thread_count = threads or omp_threads or share

    # Rank 0 warns if OpenMP's variables leave cores idle, or ask for more threads than a rank has cores.
    if binding := _openmp_binding():
        if transport.rank == 0 and (sharing_ranks > 1 or not (threads or omp_threads)):
            _warn_once(
                f"{binding} has bound the main thread to some of this rank's cores, so others stay idle. "
                f"Unset {binding}, or bind each rank to its own cores and set OMP_NUM_THREADS."
            )
    elif transport.rank == 0 and not threads and omp_threads > share:
        _warn_once(
            f"OMP_NUM_THREADS={omp_threads} exceeds a rank's share of the cores, which slows training down. "
            f"Unset it, or set it to {share}."
        )

    torch = sys.modules.get("torch")
    if torch is None:
        os.environ["OMP_NUM_THREADS"] = str(thread_count)
    else:
        torch.set_num_threads(thread_count)
    return thread_count


def _openmp_binding() -> str:
    """Return the variables for which OpenMP has narrowed this thread's cores as torch loaded it, or ""."""
    count_original_cores = getattr(ctypes.CDLL(None), "omp_get_num_procs", None)
    names = [name for name in ("OMP_PLACES", "OMP_PROC_BIND", "GOMP_CPU_AFFINITY") if name in os.environ]
    is_narrowed = names and count_original_cores and count_original_cores() > len(os.sched_getaffinity(0))
    return " and ".join(names) if is_narrowed else ""
