"""The transport over Horovod: its dense collectives, and MPI for what it has no operation for."""

import os
import sys
from collections.abc import Callable
from copy import copy
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

from hpc_fl.comm import buffers
from hpc_fl.comm.control import allgather_integers, broadcast_bytes
from hpc_fl.comm.horovod.engine import WORDS, Finish, HorovodRequest, failed, flat_tensor, start_horovod
from hpc_fl.comm.mpi.operations import Messages, TooLarge, pieces
from hpc_fl.comm.staging import on_host, stages_device_buffers
from hpc_fl.comm.transport import Buffer, Calls, Counts, ReduceOp, Repeated, Request, Several, Transport
from hpc_fl.errors import TransportError

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch import Tensor

Members: TypeAlias = tuple[int, ...]

_OPS: Final = buffers.Operations(sum="Sum", min="Min", max="Max", prod="Product")
_REDUCED: Final = frozenset(["float32", "float64", "int32", "int64"])


class HorovodTransport:
    """The ranks of an MPI communicator under Horovod; see Transport for the methods.

    Reductions of 32- and 64-bit floats and signed integers, allgather(v), broadcast and alltoall(v) are
    Horovod's. Messages between two ranks, gather, barrier, agree, windows, reductions of the other integers
    and elements of 16 bytes go over `mpi`, a transport over the same communicator: Horovod has no operation
    for them. What allgather and alltoall receive is copied once, as Horovod makes its own output.

    A group that `split` makes of all ranks is a process set, one for each set of ranks, kept until the root
    closes. Horovod makes these with all ranks together, and orders them as these are: a true part of a split
    group, and a group in another order, is a transport over MPI.

    Making one is collective and starts Horovod on a duplicate of `comm`, once in a process; `close` shuts it
    down. `timeout`: as of MpiTransport. A Horovod with NCCL gets CUDA tensors directly, which has not run on
    a GPU yet; all other device buffers are staged. Raises the errors of start_horovod.
    """

    accepts_device_buffers = True

    def __init__(self, comm: "MPI.Comm", mpi: Transport, timeout: float | None = None) -> None:
        hvd = start_horovod(comm)
        sets = {tuple(range(mpi.size)): hvd.global_process_set}
        self.direct_device = bool(hvd.nccl_built())
        self.timeout, self._messages = timeout, Messages(direct_device=self.direct_device)
        self._own(hvd, mpi, tuple(range(mpi.size)), sets, "hpc_fl")
        self._root = True

    def _own(self, hvd: Any, mpi: Transport, members: Members, sets: dict[Members, Any], prefix: str) -> None:
        """`members`: Horovod's numbers of the group's ranks, ascending; `sets`: process sets by theirs."""
        self.rank, self.size = mpi.rank, mpi.size
        self.local_rank, self.local_size = mpi.local_rank, mpi.local_size
        self.concurrent = mpi.concurrent
        self.name = f"Horovod {sys.modules['horovod'].__version__} over {mpi.name}"
        self._hvd, self._mpi, self._members, self._sets, self._prefix = hvd, mpi, members, sets, prefix
        # What Horovod has no operation for.
        self.send, self.recv, self.isend, self.irecv = mpi.send, mpi.recv, mpi.isend, mpi.irecv
        self.persistent, self.gather, self.barrier = mpi.persistent, mpi.gather, mpi.barrier
        self.window, self.abort = mpi.window, mpi.abort
        self._set = sets[members]
        self._operations, self._children = count(), count()
        self._calls = Calls(broadcast_bytes(mpi, os.urandom(8)).hex())
        self._root = self._closed = False

    def _child(self, mpi: Transport, members: Members) -> "HorovodTransport":
        child = copy(self)
        # All members make a group's children in one order, so that its operations have one name on all ranks.
        child._own(self._hvd, mpi, members, self._sets, f"{self._prefix}.{next(self._children)}")
        return child

    def _begin(
        self, what: str, call: Callable[..., int], *args: Any, finish: Finish = None, **more: Any
    ) -> HorovodRequest:
        name = f"{self._prefix}/{next(self._operations)}"
        what = f"rank {self.rank}: {what}"
        try:
            handle = call(*args, name=name, process_set=self._set, **more)
        except (RuntimeError, ValueError, NotImplementedError) as error:
            raise failed(what, error) from None
        self._calls.collectives += 1
        return HorovodRequest(self._hvd, self._calls, handle, what, self.timeout, finish)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        self.iallreduce(buf, op).wait()

    @stages_device_buffers
    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        operation = getattr(self._hvd, _OPS[op])
        try:
            self._messages.reduced(buf)
        except TooLarge:
            return Several([self.iallreduce(piece, op) for piece in pieces(buf)])
        if buffers.dtype_name(buf) not in _REDUCED:
            return self._mpi.iallreduce(buf, op)
        return self._begin(
            f"allreduce {op} of {buffers.elements(buf)} elements",
            self._hvd.allreduce_async_, flat_tensor(buf), op=operation,
        )  # fmt: skip

    def adasum(self, buf: Buffer) -> None:
        """Combine `buf` of all ranks by Adasum (Maleki et al., arXiv:2006.02924), in place (collective).

        Of two: (1 - a.b / 2|a|^2) a + (1 - a.b / 2|b|^2) b; of more, that of pairs of such. Takes 32- and
        64-bit floats and all ranks, whose number must be a power of two: a TransportError otherwise.
        """
        if len(self._members) != self._hvd.size():
            raise TransportError("adasum: Horovod has it for all ranks only, not for a part of them")
        if self.size & (self.size - 1):
            raise TransportError(f"adasum: {self.size} ranks, Horovod wants a power of two")
        with on_host(buf) as host:
            self._messages.reduced(host)
            if buffers.dtype_name(host) not in ("float32", "float64"):
                raise buffers.unusable(buf, "Adasum takes 32- and 64-bit floats; convert it, e.g. to float32")
            self._begin("adasum", self._hvd.allreduce_async_, flat_tensor(host), op=self._hvd.Adasum).wait()

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Repeated:
        return Transport.repeated_allreduce(self, buf, op)

    @stages_device_buffers
    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self.allgatherv(send, recv, buffers.gather_counts(send, recv, None, self.rank, self.size))

    @stages_device_buffers
    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        buffers.gather_counts(send, recv, counts, self.rank, self.size)
        part, whole = self._words(send), self._words(recv, written=True)
        if part is None or whole is None:
            self._mpi.allgatherv(send, recv, counts)
        else:
            self._begin(
                "allgather", self._hvd.allgather_async, part, finish=whole[: sum(counts)].copy_
            ).wait()

    @stages_device_buffers
    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        counts = buffers.equal_parts(send, recv, self.size)
        self.alltoallv(send, counts, recv, counts)

    @stages_device_buffers
    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        buffers.check_alltoall(send, send_counts, recv, recv_counts, self.size)
        source, target = self._words(send), self._words(recv, written=True)
        if source is None or target is None:
            self._mpi.alltoallv(send, send_counts, recv, recv_counts)
            return

        def place(got: tuple[Any, Any]) -> None:
            if got[1].tolist() != list(recv_counts):
                sent = {rank: n for rank, n in enumerate(got[1].tolist()) if n != recv_counts[rank]}
                raise TransportError(f"alltoall: ranks sent other counts than this one expects: {sent}")
            target[: len(got[0])].copy_(got[0])

        counts = sys.modules["torch"].tensor(send_counts, dtype=sys.modules["torch"].int32)
        parts = source[: sum(send_counts)], counts
        self._begin("alltoall", self._hvd.alltoall_async, *parts, finish=place).wait()

    @stages_device_buffers
    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        buffers.check_rank(root, self.size, "root")
        try:
            words = self._words(buf, written=self.rank != root)
        except TooLarge:
            for piece in pieces(buf):
                self.broadcast(piece, root)
            return
        if words is None:
            self._mpi.broadcast(buf, root)
        else:
            source = self._members[root]
            self._begin(f"broadcast from rank {root}", self._hvd.broadcast_async_, words, source).wait()

    def split(self, color: int, key: int = 0) -> Transport:
        if color < 0:
            raise TransportError(f"split: color {color} is negative")
        groups: dict[int, list[tuple[int, int]]] = {}
        for rank, (theirs, order) in enumerate(allgather_integers(self._mpi, color, key).tolist()):
            groups.setdefault(theirs, []).append((order, rank))
        members = {c: tuple(self._members[r] for _, r in sorted(groups[c])) for c in sorted(groups)}
        whole = len(self._members) == self._hvd.size()
        for ranks in members.values() if whole else ():
            try:
                if ranks not in self._sets and list(ranks) == sorted(ranks):
                    self._sets[ranks] = self._hvd.add_process_set(list(ranks))
            except ValueError as error:
                raise failed(f"rank {self.rank}: split", error) from None
        mpi = self._mpi.split(color, key)
        return self._child(mpi, members[color]) if members[color] in self._sets else mpi

    def dup(self) -> "HorovodTransport":
        return self._child(self._mpi.dup(), self._members)

    def revoke(self, *_: object, **__: object) -> NoReturn:
        raise TransportError("Horovod cannot go on without a rank; set comm.transport to mpi")

    shrink = revoke

    def agree(self, flags: int) -> int:
        return self._mpi.agree(flags)

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self._root:
            self._mpi.barrier()  # a rank that shuts Horovod down ends the operations of all
            self._hvd.shutdown()
        self._mpi.close()

    def _words(self, buf: Buffer, *, written: bool = False) -> "Tensor | None":
        """A usable buffer as a flat tensor of integers; None where Horovod has none so large."""
        self._messages.moved(buf, written=written)
        word = WORDS.get(buf.itemsize)
        return None if word is None else flat_tensor(buf, word)
