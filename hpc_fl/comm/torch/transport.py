"""The transport for torch.distributed's launchers and stores: TCP for host memory, and NCCL for GPUs."""

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import reduce
from operator import and_
from typing import Any, Literal, NoReturn

import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore, Store

from hpc_fl.comm import buffers
from hpc_fl.comm.mirror import device_tensor
from hpc_fl.comm.staging import Staged, StagedRequest, stages_device_buffers
from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.backend_requests import BackendRequest
from hpc_fl.comm.torch.device_messages import SHARED_GPU, DeviceMessage
from hpc_fl.comm.torch.group import Group, as_bytes, cut
from hpc_fl.comm.torch.introduction import host_of, introduce
from hpc_fl.comm.torch.mailbox import Channel, Scope
from hpc_fl.comm.torch.membership import gather_living
from hpc_fl.comm.torch.mesh import Lease, Mesh, connection_errors
from hpc_fl.comm.torch.nccl import CONTROL_BYTES, Nccl, PostedTensor, nccl_is_usable
from hpc_fl.comm.torch.rendezvous import Patience, meeting_in
from hpc_fl.comm.torch.sums import Sums
from hpc_fl.comm.transport import Buffer, Counts, ReduceOp, Request, RequestGroup, Shorter, Transport
from hpc_fl.comm.window import Window, no_windows_error
from hpc_fl.errors import TransportError

logger = logging.getLogger("hpc_fl")


def connect(
    store: Store,
    rank: int,
    size: int,
    timeout: float | None = None,
    *,
    address: str | None = None,
    interface: str | None = None,
    nccl: bool = True,
    host: str | None = None,
    check: Callable[[], object] = bool,
) -> "TorchTransport":
    """Connect the ranks that share a store. Every rank must call it, and `init_process_group` is not needed.

    Args:
        store: The rendezvous store. It must stay reachable, because NCCL connects on first use. It may hold
            the keys of earlier connections, also of failed ones.
        rank: This process's number, 0 to size - 1.
        size: The number of ranks.
        timeout: The limit in seconds of connecting and of each wait. None waits for ever, but for at most
            30 minutes to connect.
        address: The local address on which this rank listens.
        interface: The network interface on which it listens, if there is no `address`. With neither, it is
            loopback if all ranks are on one host, else that of GLOO_SOCKET_IFNAME or NCCL_SOCKET_IFNAME,
            else the one on which the other hosts reach the store.
        nccl: Whether GPU tensors may go through NCCL. Otherwise they are staged through host memory.
        host: The name that the ranks of one machine share, for `local_rank`. By default it is the host name.
        check: Called while this rank waits for the others to arrive. Its exception ends the wait.

    Returns:
        A transport that the caller must close.

    Raises:
        ConfigError: If the interface cannot be used.
        TransportError: If the ranks cannot connect in time.

    Example:
        ```python
        transport = connect(dist.FileStore("/shared/rendezvous", size), rank, size, timeout=60)
        transport.allreduce(gradient)
        transport.close()
        ```
    """
    buffers.check_rank(rank, size, "rank")
    if interface and size > 1:
        address = address or addresses.chosen_address(interface)
    with connection_errors(rank, size):
        meeting = meeting_in([store], "hpc_fl/connect", rank, size, Patience(timeout, check))
        name, address = introduce(meeting, rank, interface, host_of(store), address)
    mesh_store = PrefixStore(f"hpc_fl/{name}", store)
    mesh = Mesh(mesh_store, rank, size, timeout, address=address, nccl=nccl and nccl_is_usable(), host=host)

    if size > 1 and rank == 0 and not mesh.nccl and torch.cuda.is_available():
        if not dist.is_nccl_available():
            reason = "this build of torch has no NCCL"
        elif nccl:
            reason = "a rank has no GPU or no NCCL"
        else:
            reason = "the process group does not use NCCL"
        logger.warning("GPU tensors are staged through host memory, because %s.", reason)
    return TorchTransport(mesh, Scope(0, range(size)))


class TorchTransport(Transport):
    """A Transport over TCP and NCCL. Create it with :func:`connect`.

    Its connections are its own, so its traffic never mixes with that of a user's process group. Duplicates
    and subgroups share its connections, which are freed when the last of them is closed. Allreduces, messages
    and broadcasts of GPU tensors go through NCCL, as does :meth:`enqueue`. The other collectives stage them.
    It has no windows.
    """

    concurrent = True
    accepts_device_buffers = True
    has_windows = False
    prefers_own_allreduce = True

    def __init__(self, mesh: Mesh, scope: Scope, nccl: Nccl | None = None) -> None:
        self._mesh = mesh
        self._group = group = Group(mesh, scope)
        self._nccl = nccl or (Nccl(mesh, scope) if mesh.nccl else None)
        self._sums = Sums(group, self._nccl)
        self.rank = group.rank
        self.size = group.size
        self.calls = group.calls
        self.timeout = mesh.timeout
        local = [peer for peer in scope.members if mesh.hosts[peer] == mesh.hosts[mesh.rank]]
        self.local_rank = local.index(mesh.rank)
        self.local_size = len(local)
        self.node = scope.members.index(local[0])
        self.name = f"torch.distributed ({'TCP and NCCL' if mesh.nccl else 'TCP'})"
        self.nccl = mesh.nccl
        self._lease: Lease | None = None

    def limit_waits(self, timeout: float | None) -> None:
        """Set the limit in seconds of each later wait. Later duplicates and subgroups inherit it."""
        self.timeout = self._group.timeout = timeout

    def close_when_unreferenced(self) -> Lease:
        """Free the connections once this transport and all that derive from it are closed or collected."""
        self._lease = Lease(self._mesh)
        return self._lease

    def _derive(self, scope: Scope, nccl: Nccl | None) -> "TorchTransport":
        derived = type(self)(self._mesh, scope, nccl)
        derived.limit_waits(self.timeout)
        derived._lease = self._lease
        return derived

    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        self.isend(buf, dest, tag).wait()

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        buffers.check_rank(dest, self.size, "dest")
        return self._send(f"send to rank {dest}", buf, dest, Channel.USER, tag)

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        buffers.check_rank(source, self.size, "source")
        return self._receive(f"receive from rank {source}", buf, source, Channel.USER, tag, shorter)

    def _send(self, what: str, buf: Buffer, dest: int, channel: Channel, tag: int = 0) -> Request:
        if self._nccl is not None and dest != self.rank and _is_bulk_on_one_gpu(buf):
            return DeviceMessage(what, self._group, self._nccl, dest, channel, tag).send(buf)
        host = Staged(buf).read() if buffers.is_device_buffer(buf) else buf
        return self._group.send(what, as_bytes(buffers.host_array(host)), dest, channel, tag)

    def _receive(
        self, what: str, buf: Buffer, source: int, channel: Channel, tag: int = 0, shorter: Shorter = "no"
    ) -> Request:
        if buffers.is_device_buffer(buf) and (self._nccl is None or not _is_bulk_on_one_gpu(buf)):
            staged = Staged(buf)
            host = staged.host if shorter == "no" else staged.read()
            return StagedRequest(self._receive(what, host, source, channel, tag, shorter), staged)
        if self._nccl is not None:
            return DeviceMessage(what, self._group, self._nccl, source, channel, tag).receive(buf, shorter)
        target = as_bytes(buffers.host_array(buf, written=True))
        return self._group.receive(what, target, source, channel, tag, shorter)

    @stages_device_buffers
    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        self._sums.start(buf, op, blocking=True).wait()

    @stages_device_buffers
    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        return self._sums.start(buf, op, blocking=False)

    @stages_device_buffers
    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self.allgatherv(send, recv, buffers.gather_counts(send, recv, None, self.rank, self.size))

    @stages_device_buffers
    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        buffers.gather_counts(send, recv, counts, self.rank, self.size)
        self._group.start_allgather("allgather", _flat(send), counts, _flat(recv, written=True)).wait()

    @stages_device_buffers
    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        recv = buffers.gather_target(send, recv, root, self.rank, self.size)
        out = None if recv is None else _flat(recv, written=True)
        self._group.start_gather(f"gather to rank {root}", _flat(send), out, root).wait()

    @stages_device_buffers
    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        counts = buffers.equal_parts(send, recv, self.size)
        self.alltoallv(send, counts, recv, counts)

    @stages_device_buffers
    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        buffers.check_alltoall(send, send_counts, recv, recv_counts, self.size)
        sends = cut(_flat(send), send_counts)
        receives = cut(_flat(recv, written=True), recv_counts)
        self._group.exchange("alltoall", sends, receives).wait()

    def rendezvous(self) -> tuple[Store, str]:
        """Return a store that all ranks of the job share, and the address on which this rank is reached."""
        return self._mesh.store, self._mesh.address

    def enqueue(
        self, kind: Literal["alltoall", "allgather", "reduce_scatter"], send: Tensor, recv: Tensor
    ) -> Request:
        """Run NCCL's own collective on tensors of one GPU, with equal sizes on all ranks (collective).

        The current stream waits for the result, and the host does not. Wait for the request before trusting
        anything that was computed from ``recv``, because an aborted collective also releases the stream.
        A reduce-scatter sums in place: ``recv`` must be this rank's part of ``send``.
        """
        nccl = self._nccl
        group = self._group
        flat = (recv.view(-1), send.view(-1))
        assert nccl is not None

        def call(backend: Any) -> Any:
            if kind == "alltoall":
                return backend.alltoall_base(*flat, [], [])
            if kind == "allgather":
                return backend._allgather_base(*flat)
            return backend._reduce_scatter_base(*flat)

        work = nccl.launch_on_all(kind, group, Channel.COLLECTIVE, PostedTensor(send, nccl), send, call)
        if work is None:
            nccl.notice_staging(SHARED_GPU)
            if kind == "reduce_scatter":
                self.allreduce(send)
            else:
                getattr(self, kind)(send.clone(), recv)
            return RequestGroup([])
        request = BackendRequest(kind, group, group.others, nccl)
        request.order_stream_after(work)
        return request

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        """Copy `buf` of `root` to all others along a binomial tree (collective)."""
        buffers.check_rank(root, self.size, "root")
        if not buffers.is_device_buffer(buf):
            buffers.host_array(buf, written=self.rank != root)
        what = f"broadcast from rank {root}"
        place = (self.rank - root) % self.size
        self.calls.collectives += 1

        # `step` is the smallest power of two above `place`. The parent is at place - step / 2, and the
        # children are at place + step, place + 2 step, place + 4 step, and so on.
        step = 1 << place.bit_length()
        if place:
            self._receive(what, buf, (self.rank - step // 2) % self.size, Channel.COLLECTIVE).wait()
        sends = []
        while place + step < self.size:
            sends.append(self._send(what, buf, (self.rank + step) % self.size, Channel.COLLECTIVE))
            step *= 2
        RequestGroup(sends).wait()

    def barrier(self) -> None:
        self._group.allgather("barrier", 0)

    def split(self, color: int, key: int = 0) -> "TorchTransport":
        if color < 0:
            raise TransportError(f"split: color {color} is negative")
        # Each row is (color, key, unused id). The first member's id becomes the subgroup's context.
        table = self._group.allgather("split", color, key, self._mesh.allot())
        scope = self._group.scope
        ranks = sorted((rank for rank, row in enumerate(table) if row[0] == color), key=lambda r: table[r][1])
        child = Scope(table[ranks[0]][2], self._in_mesh(ranks), (*scope.ancestors, scope.context))
        return self._derive(child, self._nccl)

    def dup(self) -> "TorchTransport":
        return self.split(0)

    def window(self, elements: int) -> Window:
        raise no_windows_error(self.name, "a one-sided window")

    def revoke(self) -> None:
        """See Transport. With NCCL it also revokes the groups that share this group's communicators."""
        self._mesh.revoke(self._group.scope if self._nccl is None else self._nccl.scope)

    def agree(self, flags: int) -> int:
        return reduce(and_, gather_living(self._group, "agree", flags).values())

    def shrink(self) -> "TorchTransport":
        living = gather_living(self._group, "shrink", self._mesh.allot())
        return self._derive(Scope(living[min(living)], self._in_mesh(list(living))), None)

    def _in_mesh(self, ranks: Sequence[int]) -> list[int]:
        return [self._group.scope.members[rank] for rank in ranks]

    def abort(self, code: int) -> NoReturn:
        """End this process at once. The waits of the other ranks then raise DeadRanksError."""
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)

    def close(self) -> None:
        """See Transport. It does not wait for the other ranks to call it."""
        self._mesh.mailbox.close(self._group.scope.context)
        self._sums.close()
        self._mesh.close_if_unused()
        self._lease = None


def _flat(buf: Buffer, *, written: bool = False) -> NDArray[Any]:
    return buffers.host_array(buf, written=written).reshape(-1)


def _is_bulk_on_one_gpu(buf: Any) -> bool:
    if not buffers.is_device_buffer(buf) or buffers.is_split(buf):
        return False
    tensor = device_tensor(buf)
    return tensor.numel() * tensor.element_size() > CONTROL_BYTES
