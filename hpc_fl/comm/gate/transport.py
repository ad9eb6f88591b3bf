"""A transport that asks the gate before each send."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

from hpc_fl.comm.gate.gate import Gate
from hpc_fl.comm.gate.kind import MessageKind, Protection
from hpc_fl.comm.gate.kinds.control import FAILURE, SYNCHRONISATION, UNDECLARED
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
from hpc_fl.comm.window import Floats, Window
from hpc_fl.errors import HpcFlError

if TYPE_CHECKING:
    from torch import Tensor

_FLAGS_BYTES: Final = 4


class GatedTransport:
    """A view of ``inner`` whose messages have one kind and protection. See Transport for the methods.

    Buffers and requests are passed on untouched, so device memory and the transport's fast paths work as
    they do without a gate. What a rank sends to itself does not leave it, and the gate is not asked.
    """

    def __init__(
        self,
        inner: Transport,
        gate: Gate,
        kind: MessageKind = UNDECLARED,
        protection: Protection | None = None,
    ) -> None:
        self._inner = inner
        self.gate = gate
        self.kind = kind
        self._protection = protection
        self.rank = inner.rank
        self.size = inner.size
        self.name = inner.name
        self.concurrent = inner.concurrent
        self.local_rank = inner.local_rank
        self.local_size = inner.local_size

    def __getattr__(self, name: str) -> Any:
        """Forward the attributes that describe ``inner``, such as ``nccl`` and ``direct_device``."""
        return getattr(self._inner, name)

    def view(self, kind: MessageKind, protection: Protection | None) -> GatedTransport:
        """Return a view of the same ranks for messages of another kind or protection."""
        return GatedTransport(self._inner, self.gate, kind, protection)

    def admit(self, nbytes: int) -> None:
        """Ask the gate for a message to the other ranks, if there are any. Raises PrivacyError."""
        if self.size > 1:
            self.gate.admit(self.kind, self._protection, nbytes)

    def _synchronise(self, nbytes: int = 0) -> None:
        """Count a call that only synchronises the ranks. The gate never refuses one."""
        if self.size > 1:
            self.gate.count(SYNCHRONISATION, None, nbytes)

    def _over(self, group: Transport) -> GatedTransport:
        return GatedTransport(group, self.gate, self.kind, self._protection)

    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        if dest != self.rank:
            self.admit(_nbytes(buf))
        self._inner.send(buf, dest, tag)

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        if dest != self.rank:
            self.admit(_nbytes(buf))
        return self._inner.isend(buf, dest, tag)

    def recv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> None:
        self._inner.recv(buf, source, tag, shorter)

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        return self._inner.irecv(buf, source, tag, shorter)

    def persistent(
        self, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
    ) -> Persistent:
        inner = self._inner.persistent(sends, receives, tag, shorter)
        sizes = [_nbytes(buf) for buf, dest in sends if dest != self.rank]
        return inner._replace(run=self._admitting(sum(sizes), inner.run)) if sizes else inner

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> RepeatedAllreduce:
        inner = self._inner.repeated_allreduce(buf, op)
        return inner._replace(start=self._admitting(_nbytes(buf), inner.start))

    def _admitting(self, nbytes: int, send: Callable[[], None]) -> Callable[[], None]:
        """Return ``send`` wrapped so that each of its calls first asks the gate."""

        def admit_and_send() -> None:
            self.admit(nbytes)
            send()

        return admit_and_send

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        self.admit(_nbytes(buf))
        self._inner.allreduce(buf, op)

    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        self.admit(_nbytes(buf))
        return self._inner.iallreduce(buf, op)

    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self.admit(_nbytes(send))
        self._inner.allgather(send, recv)

    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        self.admit(_nbytes(send))
        self._inner.allgatherv(send, recv, counts)

    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        if root != self.rank:
            self.admit(_nbytes(send))
        self._inner.gather(send, recv, root)

    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        self.admit(_nbytes(send) // self.size * (self.size - 1))  # One of the equal parts stays on this rank.
        self._inner.alltoall(send, recv)

    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        outgoing_elements = sum(int(count) for rank, count in enumerate(send_counts) if rank != self.rank)
        self.admit(outgoing_elements * _itemsize(send))
        self._inner.alltoallv(send, send_counts, recv, recv_counts)

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        if root == self.rank:
            self.admit(_nbytes(buf))
        self._inner.broadcast(buf, root)

    def window(self, elements: int) -> Window:
        self._synchronise()
        return cast("Window", GatedWindow(self._inner.window(elements), self))

    def barrier(self) -> None:
        self._synchronise()
        self._inner.barrier()

    def split(self, color: int, key: int = 0) -> GatedTransport:
        self._synchronise()
        return self._over(self._inner.split(color, key))

    def dup(self) -> GatedTransport:
        self._synchronise()
        return self._over(self._inner.dup())

    def shrink(self) -> GatedTransport:
        self._synchronise()
        return self._over(self._inner.shrink())

    def agree(self, flags: int) -> int:
        self._synchronise(_FLAGS_BYTES)
        return self._inner.agree(flags)

    def revoke(self) -> None:
        self._synchronise()
        self._inner.revoke()

    def abort(self, code: int) -> NoReturn:
        if self.size > 1:
            self.gate.count(FAILURE, None, 0)
        with suppress(OSError, HpcFlError):  # The job must end even if the log cannot be written.
            self.gate.flush("error")
        self._inner.abort(code)

    def close(self) -> None:
        self._inner.close()


class GatedWindow:
    """A window that asks the gate before each write into another rank's memory. See Window."""

    def __init__(self, inner: Window, transport: GatedTransport) -> None:
        self._inner = inner
        self._transport = transport
        self.rank = inner.rank
        self.sizes = inner.sizes

    def put(self, values: Floats | Tensor, target: int, offset: int = 0) -> None:
        if target != self.rank:
            self._transport.admit(_nbytes(values))
        self._inner.put(values, target, offset)

    def accumulate(self, values: Floats | Tensor, target: int, offset: int = 0) -> None:
        if target != self.rank:
            self._transport.admit(_nbytes(values))
        self._inner.accumulate(values, target, offset)

    def locked(self) -> AbstractContextManager[Floats]:
        return self._inner.locked()

    def close(self) -> None:
        self._inner.close()


def _nbytes(buf: object) -> int:
    """Return the size of an array or tensor. Anything else has none, and the transport rejects it."""
    return getattr(buf, "nbytes", 0)


def _itemsize(buf: object) -> int:
    return getattr(buf, "itemsize", 0)
