"""Send device buffers through pinned host memory.

The built-in transports mark their methods with :func:`stages_device_buffers`, so they accept device buffers
however they were constructed. :func:`with_staging` gives a user's own transport the same ability.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, cast

from hpc_fl.comm.buffers import DeviceBufferError, elements, is_device_buffer
from hpc_fl.comm.mpi import library
from hpc_fl.comm.transport import (
    Addressed,
    Buffer,
    Counts,
    Persistent,
    ReduceOp,
    RepeatedAllreduce,
    Request,
    Shorter,
    Transport,
)

if TYPE_CHECKING:
    from hpc_fl.comm.mirror import HostMirror


def mpi_takes_device_memory() -> bool:
    """Whether MPI takes pointers to CUDA memory; Open MPI's documentation excepts nonblocking collectives."""
    return library.supports_gpus()


def uses_nccl(transport: Transport) -> bool:
    """Return whether the transport moves GPU tensors through NCCL itself. All ranks agree on it."""
    return getattr(transport, "nccl", False)


def takes_device_memory(transport: Transport) -> bool:
    """Return whether the transport sends from a GPU without a host copy, by NCCL or a CUDA-aware MPI."""
    direct = uses_nccl(transport) or getattr(transport, "direct_device", False)
    return direct and not hasattr(transport, "gate")  # A site's gate inspects messages on the host.


def reduces_device_memory(transport: Transport) -> bool:
    """Return whether the transport's allreduce also needs no host copy. A CUDA-aware Open MPI makes one."""
    return takes_device_memory(transport) and not getattr(transport, "reduces_on_host", False)


def stages_device_buffers[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a transport's method to retry with host copies when it raises DeviceBufferError.

    The method must check all its buffers before it communicates. Host buffers then need no further check.
    """

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except DeviceBufferError:
            pass
        # args[0] is the transport. The wrapper copies the buffers to the host, and calls this method again.
        return getattr(StagedTransport(args[0]), method.__name__)(*args[1:], **kwargs)

    return cast("Method", call)


def with_staging(transport: Transport) -> Transport:
    """Return `transport` itself if it accepts device buffers or there is no GPU, and otherwise wrap it."""
    import torch

    if getattr(transport, "accepts_device_buffers", False) or not torch.cuda.device_count():
        return transport
    return StagedTransport(transport)


class StagedTransport:
    """A wrapper that hands `inner` host copies of device buffers. See Transport for the methods.

    `inner` makes exactly the calls that it would make for host buffers, so the ranks' buffers may be on
    different devices. Copies are ordered after the work on the current stream, and they are complete when the
    method or the request's `wait` returns.
    """

    accepts_device_buffers = True

    def __init__(self, inner: Transport) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        self._inner.send(Staged(buf).read(), dest, tag)

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        staged = Staged(buf)
        return StagedRequest(self._inner.isend(staged.read(), dest, tag), staged, write_back=False)

    def recv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> None:
        self.irecv(buf, source, tag, shorter).wait()

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        staged = Staged(buf)
        host = staged.host if shorter == "no" else staged.read()  # A short message leaves the rest unchanged.
        return StagedRequest(self._inner.irecv(host, source, tag, shorter), staged)

    def persistent(
        self, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
    ) -> Persistent:
        if any(is_device_buffer(buf) for buf, _ in (*sends, *receives)):
            # The default implementation calls isend and irecv, which copy the buffers again in every run.
            return Transport.persistent(self, sends, receives, tag, shorter)
        return self._inner.persistent(sends, receives, tag, shorter)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        with on_host(self._unless_alone(buf)) as host:
            self._inner.allreduce(host, op)

    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        staged = Staged(self._unless_alone(buf))
        return StagedRequest(self._inner.iallreduce(staged.read(), op), staged)

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> RepeatedAllreduce:
        staged = Staged(buf)
        inner = self._inner.repeated_allreduce(staged.host, op)

        def start() -> None:
            staged.read()
            inner.start()

        def done() -> bool:
            if complete := inner.done():
                staged.write_back()
            return complete

        def wait() -> None:
            inner.wait()
            staged.write_back()

        return RepeatedAllreduce(start, done, wait, inner.close)

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        staged = Staged(self._unless_alone(buf))
        if self.rank == root:
            self._inner.broadcast(staged.read(), root)
        else:
            self._inner.broadcast(staged.host, root)
            staged.write_back()

    def allgather(self, send: Buffer, recv: Buffer) -> None:
        source = Staged(send).read()
        with on_host(recv, overwritten=self.size * elements(source)) as target:
            self._inner.allgather(source, target)

    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        with on_host(recv, overwritten=sum(counts)) as target:
            self._inner.allgatherv(Staged(send).read(), target, counts)

    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        source = Staged(send).read()
        with on_host(recv if self.rank == root else None, overwritten=self.size * elements(source)) as target:
            self._inner.gather(source, target, root)

    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        source = Staged(send).read()
        with on_host(recv, overwritten=elements(source)) as target:
            self._inner.alltoall(source, target)

    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        with on_host(recv, overwritten=sum(recv_counts)) as target:
            self._inner.alltoallv(Staged(send).read(), send_counts, target, recv_counts)

    def split(self, color: int, key: int = 0) -> "StagedTransport":
        return StagedTransport(self._inner.split(color, key))

    def dup(self) -> "StagedTransport":
        return StagedTransport(self._inner.dup())

    def shrink(self) -> "StagedTransport":
        return StagedTransport(self._inner.shrink())

    def _unless_alone(self, buf: Buffer) -> Buffer:
        """Replace a single rank's device buffer by an empty one, so `inner` only checks the arguments."""
        if self.size > 1 or not is_device_buffer(buf):
            return buf
        import torch

        from hpc_fl.comm.mirror import device_tensor

        return torch.empty(0, dtype=device_tensor(buf).dtype, device="cpu")


class Staged:
    """A buffer and its counterpart `host`: pinned memory for a device buffer, otherwise the buffer itself."""

    def __init__(self, buf: Any) -> None:
        self.host: Any = buf
        self._mirror: HostMirror | None = None
        if is_device_buffer(buf):
            from hpc_fl.comm import mirror  # Transports of NumPy arrays never import torch.

            self._mirror = mirror.HostMirror(mirror.device_tensor(buf))
            self.host = self._mirror.host

    def read(self) -> Any:
        """Fill `host` with the buffer's values and return it."""
        if self._mirror is not None:
            self._mirror.download().wait()
        return self.host

    def write_back(self) -> None:
        """Copy `host` to the buffer."""
        if self._mirror is not None:
            self._mirror.upload().wait()


@contextmanager
def on_host(buf: Buffer | None, *, overwritten: int = 0) -> Iterator[Any]:
    """Yield `buf` in host memory, and copy the changes back unless the block raises.

    Args:
        buf: Any buffer. A host buffer or None is yielded as it is.
        overwritten: The number of elements that the block overwrites. If that is all, none is downloaded.
    """
    staged = Staged(buf)
    if staged.host is not buf and overwritten < elements(staged.host):
        staged.read()
    yield staged.host
    staged.write_back()


@dataclass(slots=True, eq=False)
class StagedRequest:
    """A request on a host copy. It keeps the copy alive, and writes it back once on completion."""

    request: Request
    staged: Staged
    write_back: bool = True

    def wait(self, timeout: float | None = None) -> None:
        self.request.wait(timeout)
        if self.write_back:
            self.write_back = False
            self.staged.write_back()

    def done(self) -> bool:
        if not self.request.done():
            return False
        self.wait()
        return True
