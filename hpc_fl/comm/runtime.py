"""The start of a run's ranks: who launched them, their transport, threads and memory.

Imports the standard library only at its top, so that a launcher that asks `launched()` starts fast.
"""

import ctypes
import os
import sys
from dataclasses import dataclass
from hashlib import blake2b
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

from hpc_fl.comm.guard import StopSignals, guard
from hpc_fl.errors import ConfigError
from hpc_fl.launch.liveness import sign_in
from hpc_fl.launch.mpirun import available_cores, in_step_of_srun

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpc_fl.comm.transport import Transport

__all__ = ["StopSignals", "available_cores", "guard", "launched", "set_threads", "start", "ulfm"]


@dataclass(frozen=True)
class Launch:
    """Who started this process as one of several ranks, and which one it is."""

    by: str
    rank: int
    size: int


_LAUNCHERS: Final = (
    ("mpirun", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("mpiexec", "PMI_RANK", "PMI_SIZE"),
    ("mpiexec", "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
)


def launched() -> Launch | None:
    """The launcher that started this process, from environment variables; None when started by hand.

    Several tasks of srun count. Its only one does not: `srun --pty bash` is the usual shell on a node, where
    people start ranks of their own. Nor do the script of sbatch and the shell of salloc.
    """
    for by, rank, size in _LAUNCHERS:
        if rank in os.environ and size in os.environ:
            return Launch(by, int(os.environ[rank]), int(os.environ[size]))
    if in_step_of_srun():
        tasks = int(os.environ["SLURM_STEP_NUM_TASKS"])
        return Launch("srun", int(os.environ["SLURM_PROCID"]), tasks) if tasks > 1 else None
    return None


HEARS_OF_DEATHS: Final = frozenset(("mpi",))
"""Transports that name dead ranks, under ULFM. With others mpirun, which names them, is to end the job."""

_ULFM: Final = "OMPI_MCA_mpi_ft_enable"


def ulfm() -> bool:
    """Whether Open MPI started this rank under ULFM: its mpirun leaves the others alone when one dies."""
    return os.environ.get(_ULFM) == "1"


def check_installed(transport: str) -> None:
    """Raise ConfigError where `transport` needs a package that is not installed; imports nothing."""
    if transport == "horovod" and find_spec(transport) is None:
        raise ConfigError(
            "comm.transport: got 'horovod', which is not installed; run: bash scripts/install_horovod.sh"
        )


def start(
    comm: "MPI.Comm | None" = None, timeout: float | None = None, transport: str = "mpi"
) -> "Transport":
    """Create the transport of this run. Every rank must call it.

    The transport accepts host and device buffers. From now on the process keeps freed memory for reuse, and a
    rank that fails or exits ends the other ranks too (:mod:`hpc_fl.comm.stall_detector`).

    Args:
        comm: The ranks to use. By default these are MPI's world under a launcher, or else this process alone.
        timeout: The limit in seconds of each blocking call. None waits for ever.
        transport: "mpi" or "horovod". A process that runs alone uses neither.

    Returns:
        A transport that the caller must close.

    Raises:
        ConfigError: If Horovod is requested but missing, or the launcher belongs to another MPI library.
    """
    keep_freed_memory()
    launch = launched()
    if comm is None and launch is None:
        from hpc_fl.comm.threads.transport import solo

        return solo()
    os.environ.update(open_mpi_defaults())
    from mpi4py import MPI

    from hpc_fl.comm.stall_detector import attend

    if launch is not None:
        sign_in(launch.rank)
    world = MPI.COMM_WORLD if comm is None else comm
    if comm is None and launch is not None and launch.size != world.Get_size():
        raise ConfigError(
            f"{launch.by} started {launch.size} ranks, {MPI.get_vendor()[0]} sees {world.Get_size()}: use "
            "the mpirun of the MPI that mpi4py uses (inside sbatch too), or srun --mpi=pmix where it works"
        )
    check_installed(transport)
    if world.Get_size() == 1:
        return TRANSPORTS[transport](world, timeout)
    with attend(world).collective("start"):
        return TRANSPORTS[transport](world, timeout)


_TRIM_THRESHOLD: Final = -1, 128 << 20
"""An option of mallopt(3): so much may lie free at the end of the heap before the system gets it back."""
_MMAP_THRESHOLD: Final = -3, 32 << 20
"""Another one: blocks from this size on, the largest that glibc takes here, are the system's."""
_USERS_OWN: Final = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TOP_PAD_", "GLIBC_TUNABLES")


def keep_freed_memory() -> bool:
    """Let freed memory stay with the process, so that the next round need not ask the system for it again.

    glibc gives the end of its heap back as soon as twice the largest block is free there, and takes blocks of
    up to 32 MB from the system one by one. Every round then touches new pages: 200 faults and a third of its
    time where a round takes a millisecond, in one process of three (it depends on what lies behind).

    Returns False, and does nothing, where the user has set an option of malloc by the environment, and where
    the C library has no mallopt. Another allocator in its place is not touched.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None or any(name in os.environ for name in _USERS_OWN):
        return False
    mallopt.argtypes = (ctypes.c_int, ctypes.c_int)
    return bool(mallopt(*_MMAP_THRESHOLD) and mallopt(*_TRIM_THRESHOLD))


EAGER_BYTES: Final = 264 << 10
"""Over TCP a message up to this size is sent at once: a segment of our collectives (256 KB) and its header.

Open MPI asks the receiver first from 64 KB on. Where two hosts send to each other, question and answer wait
behind all that the sockets hold (4 MB are 34 ms at 1 Gbit/s), and one direction rests. Four hosts at
1 Gbit/s, 25 million float32, without and with this: pairs that exchange 0.87 and 0.82 s (the link's limit is
0.80), a ring both ways 1.79 and 1.66 (1.60), our ring allreduce 1.25 and 1.22 (1.20).
"""


def open_mpi_defaults() -> dict[str, str]:
    """Variables for Open MPI, which reads them as ``mpi4py.MPI`` is imported; none that the user has set."""
    # Ranks that wait let others have the core: another job's too, which mpirun does not know of.
    found = {"OMPI_MCA_btl_tcp_eager_limit": str(EAGER_BYTES), "OMPI_MCA_mpi_yield_when_idle": "1"}
    if not Path("/sys/class/infiniband").exists():
        # Open MPI 5.0.11 else prints an error on every rank when the first window is made.
        found["OMPI_MCA_osc"] = "^ucx"
    return {name: value for name, value in found.items() if name not in os.environ}


def _over_mpi(comm: "MPI.Comm", timeout: float | None) -> "Transport":
    from hpc_fl.comm.mpi.transport import MpiTransport

    return MpiTransport(comm, timeout)


def _over_horovod(comm: "MPI.Comm", timeout: float | None) -> "Transport":
    from hpc_fl.comm.horovod.engine import load_horovod

    load_horovod()  # before anything that has to be undone

    from hpc_fl.comm.horovod.transport import HorovodTransport

    return HorovodTransport(comm, _over_mpi(comm, timeout), timeout)


TRANSPORTS: Final = {"mpi": _over_mpi, "horovod": _over_horovod}
"""Makers of a run's transport, by the values of the key comm.transport."""


def set_threads(transport: "Transport", threads: int | None) -> int:
    """Set the threads of torch and OpenMP in this process, and return their number.

    `threads`, else OMP_NUM_THREADS of the environment, else this rank's share: the cores it may use,
    divided by the ranks on the same machine that may use the same ones. With torch not yet imported it is
    left in the environment, where torch will find it. Collective: every rank must call it.
    """
    import numpy as np

    if threads is not None and threads < 1:
        raise ConfigError(f"threads: {threads} given, 1 or more expected")
    place = f"{os.uname().nodename} {sorted(os.sched_getaffinity(0))}"
    mine = np.frombuffer(blake2b(place.encode(), digest_size=8).digest(), np.int64)
    places = np.zeros(transport.size, np.int64)
    transport.allgather(mine, places)
    share = max(1, available_cores() // int((places == mine[0]).sum()))
    given = os.environ.get("OMP_NUM_THREADS", "")
    number = threads or (int(given) if given.isdecimal() and int(given) > 0 else share)
    torch = sys.modules.get("torch")
    if torch is None:
        os.environ["OMP_NUM_THREADS"] = str(number)
    else:
        torch.set_num_threads(number)
    return number
