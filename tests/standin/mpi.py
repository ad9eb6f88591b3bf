"""A stand-in for a CUDA-aware MPI on several nodes, whose ranks are threads.

Like Open MPI, it takes GPU tensors in point-to-point calls and blocking collectives, and knows nothing of
streams, so the caller's stream is waited for first. Its allreduce copies the whole buffer to pageable host
memory and back, as Open MPI's does without UCC. The other calls record no copy.
"""

import ctypes
from functools import wraps

import torch

from hpc_fl.comm.threads import transport as threads


def _on_host(tensor):
    """Return a CPU tensor on the same memory. Nothing is copied, so no transfer is recorded."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    memory = (ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())
    return torch.frombuffer(memory, dtype=tensor.dtype).as_strided(tensor.shape, tensor.stride())


def _as_mpi_sees(buf):
    if type(buf) is not torch.Tensor or not buf.is_cuda or not buf.is_contiguous():
        return buf
    torch.cuda.current_stream(buf.device).synchronize()
    return _on_host(buf)


def _direct(method):
    return wraps(method)(lambda self, *arguments: method(self, *map(_as_mpi_sees, arguments)))


class CudaAwareTransport(threads.InProcessTransport):
    direct_device = True
    reduces_on_host = True

    def allreduce(self, buf, op="sum"):
        seen = _as_mpi_sees(buf)
        if seen is buf or not self.reduces_on_host:
            super().allreduce(seen, op)
        else:
            super().allreduce(host := buf.cpu(), op)
            buf.copy_(host)


for _name in ("send", "irecv", "allgather", "alltoall", "broadcast"):
    setattr(CudaAwareTransport, _name, _direct(getattr(threads.InProcessTransport, _name)))


def run_ranks(hosts, fn, timeout=120):
    """Return `fn(transport)` of one rank for each name in `hosts`. Ranks alternate between the GPUs."""

    def rank(plain):
        torch.cuda.set_device(plain.rank % torch.cuda.device_count())
        return fn(CudaAwareTransport(plain._hub, "world", range(plain.size), plain.rank))

    return threads.run_ranks(len(hosts), rank, timeout, hosts=hosts)
