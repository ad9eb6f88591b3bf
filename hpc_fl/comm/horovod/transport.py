"""A transport that uses Horovod's dense collectives, and MPI for the operations that Horovod lacks.

A script that has called Horovod's ``init()`` must call ``shutdown()`` before it starts a run.
"""

import os
import sys
from collections.abc import Callable
from copy import copy
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

from hpc_fl.comm import buffers
from hpc_fl.comm.control import allgather_integers, broadcast_bytes
from hpc_fl.comm.horovod.engine import (
    WORDS,
    Finish,
    HorovodRequest,
    flat_tensor,
    horovod_error,
    start_horovod,
)
from hpc_fl.comm.mpi import operations
from hpc_fl.comm.staging import stages_device_buffers
from hpc_fl.comm.transport import (
    Buffer,
    CallCounters,
    Counts,
    ReduceOp,
    RepeatedAllreduce,
    Request,
    RequestGroup,
    Transport,
)
from hpc_fl.errors import TransportError

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch import Tensor

Members: TypeAlias = tuple[int, ...]

_OPS: Final = buffers.Operations(sum="Sum", min="Min", max="Max", prod="Product")
_REDUCED: Final = frozenset(["float32", "float64", "int32", "int64"])


class HorovodTransport:
    """A Transport over Horovod for the ranks of an MPI communicator. Every rank must construct it.

    Horovod runs allgather(v), broadcast, alltoall(v) and the reductions of 32- and 64-bit floats and signed
    integers. Its allgather and alltoall allocate their output, which costs one more copy. Everything else
    uses `mpi`: point-to-point messages, gather, barrier, agree, windows, other reductions, 16-byte
    elements, and copies of more elements than one call can count.

    Splitting the full group creates Horovod process sets, which are kept until the root transport closes.
    Horovod creates process sets only with all ranks and in ascending rank order, so `split` returns an MPI
    transport for a reordered group, or for a new subset of a subgroup.

    A Horovod build with NCCL gets CUDA tensors directly, which has not been run on a GPU. All other device
    buffers are staged through host memory.

    Args:
        comm: Horovod is started on a duplicate of this communicator, and shut down by `close`. A process can
            have only one at a time; see :func:`start_horovod` for the errors.
        mpi: An MPI transport over the same communicator.
        timeout: The limit in seconds of each blocking call, or None.
    """

    accepts_device_buffers = True

    def __init__(self, comm: "MPI.Comm", mpi: Transport, timeout: float | None = None) -> None:
        hvd = start_horovod(comm)
        sets = {tuple(range(mpi.size)): hvd.global_process_set}
        self.direct_device = bool(hvd.nccl_built())
        self.timeout = timeout
        self._messages = operations.Messages(direct_device=self.direct_device)
        # An operation can stay in Horovod's queue across a restart, so names must differ between starts.
        prefix = f"hpc_fl-{broadcast_bytes(mpi, os.urandom(4)).hex()}"
        self._init_group(hvd, mpi, tuple(range(mpi.size)), sets, prefix)
        self._root = True

    def _init_group(
        self, hvd: Any, mpi: Transport, members: Members, sets: dict[Members, Any], prefix: str
    ) -> None:
        """Bind this transport to `members`, ascending Horovod ranks. `sets` maps members to process sets."""
        self.rank = mpi.rank
        self.size = mpi.size
        self.local_rank = mpi.local_rank
        self.local_size = mpi.local_size
        self.node = mpi.node
        self.concurrent = mpi.concurrent
        self.name = f"Horovod {sys.modules['horovod'].__version__} over {mpi.name}"
        self._hvd = hvd
        self._mpi = mpi
        self._members = members
        self._sets = sets
        self._prefix = prefix

        # Horovod has no equivalent of these operations.
        self.send = mpi.send
        self.recv = mpi.recv
        self.isend = mpi.isend
        self.irecv = mpi.irecv
        self.persistent = mpi.persistent
        self.gather = mpi.gather
        self.barrier = mpi.barrier
        self.window = mpi.window
        self.abort = mpi.abort

        self._set = sets[members]
        self._operations = count()
        self._children = count()
        self._calls = CallCounters(broadcast_bytes(mpi, os.urandom(8)).hex())
        self._root = self._closed = False

    def _child(self, mpi: Transport, members: Members) -> "HorovodTransport":
        child = copy(self)
        # All members create subgroups in the same order, so operation names match across ranks.
        child._init_group(self._hvd, mpi, members, self._sets, f"{self._prefix}.{next(self._children)}")
        return child

    def _submit(
        self, what: str, call: Callable[..., int], *args: Any, finish: Finish = None, **more: Any
    ) -> HorovodRequest:
        """Start the asynchronous Horovod function `call`. `finish` gets its result when it completes."""
        # Horovod matches the ranks' operations by name.
        name = f"{self._prefix}/{next(self._operations)}"
        what = f"rank {self.rank}: {what}"
        try:
            handle = call(*args, name=name, process_set=self._set, **more)
        except (RuntimeError, ValueError, NotImplementedError) as error:
            raise horovod_error(what, error) from None
        self._calls.collectives += 1
        return HorovodRequest(self._hvd, self._calls, handle, what, self.timeout, finish)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        self.iallreduce(buf, op).wait()

    @stages_device_buffers
    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        operation = getattr(self._hvd, _OPS[op])
        try:
            self._messages.reduced(buf)  # only to validate the buffer
        except operations.TooLarge:
            return RequestGroup([self.iallreduce(piece, op) for piece in operations.pieces(buf)])
        if buffers.dtype_name(buf) not in _REDUCED:
            return self._mpi.iallreduce(buf, op)
        return self._submit(
            f"allreduce {op} of {buffers.elements(buf)} elements",
            self._hvd.allreduce_async_, flat_tensor(buf), op=operation,
        )  # fmt: skip

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> RepeatedAllreduce:
        return Transport.repeated_allreduce(self, buf, op)

    @stages_device_buffers
    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self.allgatherv(send, recv, buffers.gather_counts(send, recv, None, self.rank, self.size))

    @stages_device_buffers
    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        buffers.gather_counts(send, recv, counts, self.rank, self.size)
        part = self._as_integers(send)
        whole = self._as_integers(recv, written=True)
        if part is None or whole is None or sum(counts) > operations.MAX_ELEMENTS:
            self._mpi.allgatherv(send, recv, counts)
        else:
            self._submit(
                "allgather", self._hvd.allgather_async, part, finish=whole[: sum(counts)].copy_
            ).wait()

    @stages_device_buffers
    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        counts = buffers.equal_parts(send, recv, self.size)
        self.alltoallv(send, counts, recv, counts)

    @stages_device_buffers
    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        buffers.check_alltoall(send, send_counts, recv, recv_counts, self.size)
        source = self._as_integers(send)
        target = self._as_integers(recv, written=True)
        most_elements = max(sum(send_counts), sum(recv_counts))
        if source is None or target is None or not operations.fits_everywhere(self, most_elements):
            self._mpi.alltoallv(send, send_counts, recv, recv_counts)
            return

        def place(result: tuple[Any, Any]) -> None:
            """Copy Horovod's result, (elements, count from each rank), into the receive buffer."""
            received = result[0]
            actual_counts = result[1].tolist()
            if actual_counts != list(recv_counts):
                sent = {rank: n for rank, n in enumerate(actual_counts) if n != recv_counts[rank]}
                raise TransportError(f"alltoall: ranks sent other counts than this one expects: {sent}")
            target[: len(received)].copy_(received)

        counts = sys.modules["torch"].tensor(send_counts, dtype=sys.modules["torch"].int32)
        parts = source[: sum(send_counts)], counts
        self._submit("alltoall", self._hvd.alltoall_async, *parts, finish=place).wait()

    @stages_device_buffers
    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        buffers.check_rank(root, self.size, "root")
        words = self._as_integers(buf, written=self.rank != root)
        if words is None or len(words) > operations.MAX_ELEMENTS:
            self._mpi.broadcast(buf, root)
        else:
            source = self._members[root]
            self._submit(f"broadcast from rank {root}", self._hvd.broadcast_async_, words, source).wait()

    def split(self, color: int, key: int = 0) -> Transport:
        if color < 0:
            raise TransportError(f"split: color {color} is negative")

        # Each colour collects its (key, rank) pairs. As in MPI, they give the order of the new ranks.
        groups: dict[int, list[tuple[int, int]]] = {}
        for rank, (rank_color, rank_key) in enumerate(allgather_integers(self._mpi, color, key).tolist()):
            groups.setdefault(rank_color, []).append((rank_key, rank))
        members = {
            group_color: tuple(self._members[peer] for _, peer in sorted(groups[group_color]))
            for group_color in sorted(groups)
        }

        # Horovod needs every rank to add every process set, so the loop covers the other colours too.
        has_all_ranks = len(self._members) == self._hvd.size()
        if has_all_ranks:
            for ranks in members.values():
                try:
                    if ranks not in self._sets and list(ranks) == sorted(ranks):
                        self._sets[ranks] = self._hvd.add_process_set(list(ranks))
                except ValueError as error:
                    raise horovod_error(f"rank {self.rank}: split", error) from None

        mpi = self._mpi.split(color, key)
        return self._child(mpi, members[color]) if members[color] in self._sets else mpi

    def dup(self) -> "HorovodTransport":
        return self._child(self._mpi.dup(), self._members)

    def revoke(self, *_: object, **__: object) -> NoReturn:
        raise TransportError("Horovod cannot continue without a rank; set comm.transport to mpi")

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

    def _as_integers(self, buf: Buffer, *, written: bool = False) -> "Tensor | None":
        """Validate a buffer and view it as a flat integer tensor. Return None for 16-byte elements."""
        self._messages.moved(buf, written=written)
        word = WORDS.get(buf.itemsize)
        return None if word is None else flat_tensor(buf, word)
