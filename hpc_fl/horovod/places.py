"""Queries of this process's rank and placement, and of the available backends.

The rank and size queries raise ValueError before ``init``. A worker that waits to enter an elastic job
reports itself as the last rank. ``world().places`` has a row (local rank, local size) for each rank.
"""

from hpc_fl.comm import runtime
from hpc_fl.comm.launchers import device_rank
from hpc_fl.horovod.world import is_initialized, is_waiting, world


def rank() -> int:
    """Return this process's rank in the job."""
    return size() - 1 if is_waiting() else world().transport.rank


def size() -> int:
    """Return the number of ranks in the job."""
    return world().expected_size or world().transport.size


def local_rank() -> int:
    """Return this process's rank on its machine, which is usually the index of its GPU."""
    return device_rank(0) if is_waiting() else world().transport.local_rank


def local_size() -> int:
    """Return the number of ranks on this machine."""
    return world().transport.local_size


def cross_rank() -> int:
    """Return this process's index among the ranks that have the same local rank."""
    local_ranks = world().places[:, 0]
    rank = world().transport.rank
    return int((local_ranks[:rank] == local_ranks[rank]).sum())


def cross_size() -> int:
    """Return the number of machines that have a process with this local rank."""
    local_ranks = world().places[:, 0]
    rank = world().transport.rank
    return int((local_ranks == local_ranks[rank]).sum())


def is_homogeneous() -> bool:
    """Return whether all machines run the same number of ranks."""
    local_sizes = world().places[:, 1].tolist()
    return len(set(local_sizes)) == 1


def mpi_threads_supported() -> bool:
    """Return whether MPI provides MPI_THREAD_MULTIPLE, which the asynchronous calls need."""
    return world().transport.concurrent


def mpi_built(verbose: bool = False) -> bool:  # noqa: ARG001 - Horovod's signature
    """Return True, because MPI is the default backend."""
    return True


def gloo_built(verbose: bool = False) -> bool:  # noqa: ARG001 - Horovod's signature
    """Return False, as a build of Horovod with MPI only does. See :func:`gloo_enabled`."""
    return False


def gloo_enabled(verbose: bool = False) -> bool:  # noqa: ARG001 - as in earlier releases
    """Return whether ``init`` has connected the ranks over torch.distributed, as it does under torchrun."""
    return is_initialized() and (is_waiting() or runtime.is_torch(world().transport))


def mpi_enabled(verbose: bool = False) -> bool:
    """Return whether the backend is MPI, which it is unless :func:`gloo_enabled` is True."""
    return not gloo_enabled(verbose)


nccl_built = ddl_built = ccl_built = cuda_built = rocm_built = gloo_built
