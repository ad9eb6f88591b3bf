"""The transport over MPI: thin, because a small allreduce takes only a few microseconds."""

import os
import threading
from array import array
from collections.abc import Callable
from typing import Final, NoReturn, cast
from weakref import WeakSet

from mpi4py import MPI

from hpc_fl.comm.buffers import (
    DeviceBufferError,
    Operations,
    check_alltoall,
    check_rank,
    elements,
    equal_parts,
    gather_counts,
    gather_target,
    is_device_buffer,
)
from hpc_fl.comm.launch.liveness import let_mpirun_read
from hpc_fl.comm.mpi import library, operations
from hpc_fl.comm.mpi.window import MpiWindow
from hpc_fl.comm.staging import StagedTransport, mpi_takes_device_memory, stages_device_buffers
from hpc_fl.comm.transport import (
    Addressed,
    Buffer,
    CallCounters,
    Counts,
    Persistent,
    ReduceOp,
    RepeatedAllreduce,
    Request,
    RequestGroup,
    Shorter,
    Transport,
    exchange,
    wait_until,
)
from hpc_fl.errors import TransportError

_OPS: Final = Operations(sum=MPI.SUM, min=MPI.MIN, max=MPI.MAX, prod=MPI.PROD)
_IN_PLACE: Final = MPI.IN_PLACE
AGREEMENT_LOCK: Final = threading.Lock()
"""Keeps background threads out of MPI while another thread works on one of ULFM's agreements.

If a second thread receives a message of the agreement meanwhile, Open MPI 5.0 queues a corrupt copy
(``era_cb_fn``). The ranks then agree on a wrong value, or crash.
"""


def _refuse_closed(*_: object, **__: object) -> NoReturn:
    raise TransportError("the transport is closed, as train leaves it; pass transport.dup() to keep yours")


class MpiTransport(Transport):
    """A Transport over an MPI communicator. Every rank must construct it.

    MPI errors are raised as TransportError. Under ULFM, the error names the ranks that died.

    Buffers may have any size. A gather or an alltoall that MPI cannot count is sent as messages with MPI's
    highest tag, which callers must not use.

    A CUDA-aware MPI gets CUDA tensors directly, except in nonblocking collectives, where Open MPI does not
    support them. All other device buffers are staged. The latency-critical methods catch DeviceBufferError
    themselves, which saves the call of the decorator.

    Args:
        comm: The communicator. It is duplicated, so that the transport's messages never match the user's, and
            `close` frees the duplicate.
        timeout: The limit in seconds of each blocking call and wait, or None to use MPI's blocking calls. An
            operation that timed out is still in flight in MPI, so only `abort` may follow.
        own: Whether to take ownership of `comm` instead of duplicating it.
    """

    accepts_device_buffers = True

    def __init__(self, comm: MPI.Comm, timeout: float | None = None, *, own: bool = False) -> None:
        self.comm = comm = comm if own else comm.Dup()
        comm.Set_errhandler(MPI.ERRORS_RETURN)
        self.timeout = timeout
        # With a time limit, every collective is a nonblocking one.
        self.direct_device = timeout is None and mpi_takes_device_memory()
        self.reduces_on_host = self.direct_device and library.reduces_on_host()
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()

        # The ranks that share memory are those of this machine. `node` is the first of them.
        machine = comm.Split_type(MPI.COMM_TYPE_SHARED)
        self.local_rank = machine.Get_rank()
        self.local_size = machine.Get_size()
        machine_group = machine.Get_group()
        whole_group = comm.Get_group()
        (self.node,) = machine_group.Translate_ranks([0], whole_group)
        machine_group.Free()
        whole_group.Free()
        machine.Free()

        vendor, version = MPI.get_vendor()
        self.name = f"{vendor} {'.'.join(map(str, version))}"
        self.concurrent = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        messages = operations.Messages(direct_device=self.direct_device)
        # These validate a buffer and describe it to mpi4py as (memory, datatype): `_moved` for a collective
        # that copies, `_reduced` for an allreduce, and `_addressed` for a send or a receive.
        self._moved = messages.moved
        self._reduced = messages.reduced
        self._allreduce = comm.Allreduce
        self._addressed = messages.addressed
        self._groups: WeakSet[MpiTransport] = WeakSet()

        # The stall detector compares the ranks' counters, so all ranks need one name for this group.
        group_id = bytearray(os.urandom(8))
        comm.Bcast(group_id)
        self.calls = CallCounters(group_id.hex())

    def _collective(self, what: str, call: str, *args: object) -> None:
        """Count a collective and run the communicator's method named `call`."""
        self.calls.collectives += 1
        self._blocking_call(what, call, *args)

    def _blocking_call(self, what: str, call: str, *args: object) -> None:
        """Run the communicator's method `call`. With a timeout, use its nonblocking form and wait."""
        if self.timeout is not None:
            self._start(what, getattr(self.comm, f"I{call.lower()}"), *args).wait()
            return
        calls = self.calls
        calls.others += 1
        calls.under_way = what
        try:
            getattr(self.comm, call)(*args)
        except MPI.Exception as error:
            raise operations.failure(self.comm, what, error) from None
        finally:
            calls.under_way = None

    def _start(
        self,
        what: str,
        start: Callable[..., MPI.Request],
        *args: object,
        keep: Buffer | None = None,
        length: operations.ExpectedLength | None = None,
    ) -> Request:
        """Call the nonblocking MPI function `start`, and return a Request that keeps `keep` alive."""
        try:
            request = start(*args)
        except MPI.Exception as error:
            raise operations.failure(self.comm, what, error) from None
        return operations.MpiRequest(self.comm, self.calls, request, what, self.timeout, (args, keep), length)

    @stages_device_buffers
    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        check_rank(dest, self.size, "dest")
        self._blocking_call(f"send to rank {dest}", "Send", self._addressed(buf), dest, tag)

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        check_rank(dest, self.size, "dest")
        try:
            message = self._addressed(buf)
        except DeviceBufferError:
            return StagedTransport(self).isend(buf, dest, tag)
        return self._start(f"send to rank {dest}", self.comm.Isend, message, dest, tag, keep=buf)

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        check_rank(source, self.size, "source")
        try:
            message = self._addressed(buf, written=True)
        except DeviceBufferError:
            return StagedTransport(self).irecv(buf, source, tag, shorter)
        length = operations.ExpectedLength(buf, message[1], source, shorter)
        what = f"receive from rank {source}"
        return self._start(what, self.comm.Irecv, message, source, tag, keep=buf, length=length)

    def persistent(
        self, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
    ) -> Persistent:
        for _, rank in (*sends, *receives):
            check_rank(rank, self.size, "rank")
        # MPI's persistent requests are used only for host memory and waits without a limit.
        if self.timeout is not None or any(is_device_buffer(buf) for buf, _ in (*sends, *receives)):
            return super().persistent(sends, receives, tag, shorter)
        ranks = sorted({rank for _, rank in (*sends, *receives)})
        what = f"exchange with ranks {', '.join(map(str, ranks))}"
        incoming: list[tuple[MPI.Prequest, operations.ExpectedLength]] = []
        try:
            for buf, source in receives:
                message = self._addressed(buf, written=True)
                length = operations.ExpectedLength(buf, message[1], source, shorter)
                incoming.append((self.comm.Recv_init(message, source, tag), length))
            outgoing = [self.comm.Send_init(self._addressed(buf), dest, tag) for buf, dest in sends]
        except MPI.Exception as error:
            raise operations.failure(self.comm, what, error) from None
        return operations.persistent(self.comm, self.calls, what, incoming, outgoing)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        if self.timeout is not None:
            self.iallreduce(buf, op).wait()
            return
        calls = self.calls
        try:
            message = self._reduced(buf)
            operation = _OPS[op]
            calls.collectives += 1
            calls.under_way = "allreduce"
            self._allreduce(_IN_PLACE, message, operation)
        except MPI.Exception as error:
            raise operations.failure(self.comm, "allreduce", error) from None
        except operations.TooLarge:
            for piece in operations.pieces(buf):
                self.allreduce(piece, op)
        except DeviceBufferError:
            StagedTransport(self).allreduce(buf, op)
        finally:
            calls.under_way = None

    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        if is_device_buffer(buf):
            return StagedTransport(self).iallreduce(buf, op)
        try:
            message = self._reduced(buf)
        except operations.TooLarge:
            return RequestGroup([self.iallreduce(piece, op) for piece in operations.pieces(buf)])
        operation = _OPS[op]
        self.calls.collectives += 1
        return self._start("allreduce", self.comm.Iallreduce, MPI.IN_PLACE, message, operation, keep=buf)

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> RepeatedAllreduce:
        if is_device_buffer(buf):
            return StagedTransport(self).repeated_allreduce(buf, op)
        try:
            request = self.comm.Allreduce_init(_IN_PLACE, self._reduced(buf), _OPS[op])
        except NotImplementedError, MPI.Exception, operations.TooLarge:  # it is new in MPI 4
            return super().repeated_allreduce(buf, op)
        return operations.repeated(self.comm, self.timeout, request)

    @stages_device_buffers
    def allgather(self, send: Buffer, recv: Buffer) -> None:
        counts = gather_counts(send, recv, None, self.rank, self.size)
        source = self._moved(send)
        memory, datatype = self._moved(recv, written=True)
        if counts[0] * self.size > operations.MAX_ELEMENTS:
            self.allgatherv(send, recv, counts)
        else:
            self._collective("allgather", "Allgather", source, (memory, counts[0], datatype))

    @stages_device_buffers
    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        gather_counts(send, recv, counts, self.rank, self.size)
        source = self._moved(send)
        target = operations.with_displacements(self._moved(recv, written=True), counts)
        if sum(counts) > operations.MAX_ELEMENTS:
            sends = [(piece, rank) for rank in range(self.size) for piece in operations.pieces(send)]
            self._as_messages(sends, operations.pieces_by_rank(recv, counts))
        else:
            self._collective("allgather", "Allgatherv", source, target)

    @stages_device_buffers
    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        recv = gather_target(send, recv, root, self.rank, self.size)
        source = self._moved(send)
        n = elements(send)

        # Only the root has a receive buffer. MPI takes the count that arrives from each rank, not the total.
        target = None
        if recv is not None:
            memory, datatype = self._moved(recv, written=True)
            target = memory, n, datatype

        if n * self.size > operations.MAX_ELEMENTS:
            receives = [] if recv is None else operations.pieces_by_rank(recv, [n] * self.size)
            self._as_messages([(piece, root) for piece in operations.pieces(send)], receives)
        else:
            self._collective(f"gather to rank {root}", "Gather", source, target, root)

    @stages_device_buffers
    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        counts = equal_parts(send, recv, self.size)
        if counts[0] * self.size > operations.MAX_ELEMENTS:
            self.alltoallv(send, counts, recv, counts)
        else:
            self._collective("alltoall", "Alltoall", self._moved(send), self._moved(recv, written=True))

    @stages_device_buffers
    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        check_alltoall(send, send_counts, recv, recv_counts, self.size)
        source = operations.with_displacements(self._moved(send), send_counts)
        target = operations.with_displacements(self._moved(recv, written=True), recv_counts)
        # The counts differ between ranks, so the ranks must agree on whether one MPI call can hold them.
        if operations.fits_everywhere(self, max(sum(send_counts), sum(recv_counts))):
            self._collective("alltoall", "Alltoallv", source, target)
        else:
            sends = operations.pieces_by_rank(send, send_counts)
            self._as_messages(sends, operations.pieces_by_rank(recv, recv_counts))

    def _as_messages(self, sends: Addressed, receives: Addressed) -> None:
        """Run a collective as messages between its ranks, because MPI cannot count to its last offset."""
        self.calls.collectives += 1
        # Each rank begins with its successor, so that they do not all send to rank 0 first.
        # A send is (buffer, destination).
        staggered = sorted(sends, key=lambda send: (send[1] - self.rank - 1) % self.size)
        highest_tag = cast("int", MPI.COMM_WORLD.Get_attr(MPI.TAG_UB))
        exchange(self, staggered, receives, highest_tag, "no")

    @stages_device_buffers
    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        check_rank(root, self.size, "root")
        message = self._moved(buf, written=self.rank != root)
        if elements(buf) > operations.MAX_ELEMENTS:
            for piece in operations.pieces(buf):
                self.broadcast(piece, root)
        else:
            self._collective(f"broadcast from rank {root}", "Bcast", message, root)

    def barrier(self) -> None:
        self._collective("barrier", "Barrier")

    def split(self, color: int, key: int = 0) -> "MpiTransport":
        if color < 0:
            raise TransportError(f"split: color {color} is negative")
        child = self._new_group("split", lambda: self.comm.Split(color, key))
        self._groups.add(child)
        return child

    def dup(self) -> "MpiTransport":
        child = self._new_group("dup", self.comm.Dup)
        self._groups.add(child)
        return child

    def _new_group(self, what: str, make: Callable[[], MPI.Comm]) -> "MpiTransport":
        with operations.collective(self.comm, self.calls, what):
            return MpiTransport(make(), self.timeout, own=True)

    def window(self, elements: int) -> MpiWindow:
        with self.calls.collective("window"):
            return MpiWindow(self.comm, elements, self.timeout)

    def revoke(self) -> None:
        for group in self._groups:
            group.revoke()
        if self.comm != MPI.COMM_NULL:
            with operations.collective(self.comm, self.calls, "revoke"):
                self.comm.Revoke()

    def agree(self, flags: int) -> int:
        with operations.collective(self.comm, self.calls, "agree"):
            while True:
                try:
                    return self._agree_once(flags)
                except MPI.Exception as error:
                    if error.Get_error_class() not in operations.RANK_FAILURE_ERRORS:
                        raise  # otherwise another rank has just died, and all survivors retry

    def _agree_once(self, flags: int) -> int:
        """Poll an agreement, so that the stall detector can still report while a rank is late."""
        agreed = array("i", [flags])
        with AGREEMENT_LOCK:
            self.comm.Ack_failed()  # A death that is not acknowledged would fail the agreement.
            request = self.comm.Iagree(agreed)

        def is_done() -> bool:
            with AGREEMENT_LOCK:
                return request.Test()

        wait_until(is_done, None, "agree")
        return agreed[0]

    def shrink(self) -> "MpiTransport":
        with operations.collective(self.comm, self.calls, "shrink"):
            with AGREEMENT_LOCK:
                comm = self.comm.Shrink()
            try:
                return MpiTransport(comm, self.timeout, own=True)
            except MPI.Exception:  # another rank died, and others may be waiting in the new group
                comm.Revoke()
                raise

    def abort(self, code: int) -> NoReturn:
        let_mpirun_read()
        MPI.COMM_WORLD.Abort(code)
        raise SystemExit(code)

    def close(self) -> None:
        if self.comm == MPI.COMM_NULL or MPI.Is_finalized():
            return
        # On a freed communicator, a collective of mpi4py can return without an error and without a result.
        self._moved = self._reduced = self._addressed = _refuse_closed
        try:
            self.comm.Free()
        except MPI.Exception as error:
            raise operations.failure(MPI.COMM_WORLD, "close", error) from None
