"""Queries of this process's rank and placement, and of the available backends (only MPI).

The rank and size queries raise ValueError before ``init``.
"""

from hpc_fl.horovod.world import world


def rank() -> int:
    """Return this process's rank in the job."""
    return world().transport.rank


def size() -> int:
    """Return the number of ranks in the job."""
    return world().transport.size


def local_rank() -> int:
    """Return this process's rank on its machine, which is usually the index of its GPU."""
    return world().transport.local_rank


def local_size() -> int:
    """Return the number of ranks on this machine."""
    return world().transport.local_size


def cross_rank() -> int:
    """Return this process's index among the ranks that have the same local rank."""
    numbers, rank = world().places[:, 0], world().transport.rank
    return int((numbers[:rank] == numbers[rank]).sum())


def cross_size() -> int:
    """Return the number of machines that have a process with this local rank."""
    numbers, rank = world().places[:, 0], world().transport.rank
    return int((numbers == numbers[rank]).sum())


def is_homogeneous() -> bool:
    """Return whether all machines run the same number of ranks."""
    return len(set(world().places[:, 1].tolist())) == 1


def mpi_threads_supported() -> bool:
    """Return whether MPI provides MPI_THREAD_MULTIPLE, which the asynchronous calls need."""
    return world().transport.concurrent


def mpi_built(verbose: bool = False) -> bool:  # noqa: ARG001 - Horovod's signature
    """Return True, because MPI is always the backend."""
    return True


def gloo_built(verbose: bool = False) -> bool:  # noqa: ARG001 - Horovod's signature
    """Return False. Device tensors are sent by a CUDA-aware MPI, or through host memory."""
    return False


mpi_enabled = mpi_built
gloo_enabled = nccl_built = ddl_built = ccl_built = cuda_built = rocm_built = gloo_built
