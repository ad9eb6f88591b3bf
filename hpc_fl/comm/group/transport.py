"""The transport on a script's process group. Every operation is one of torch's collectives."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from secrets import randbits
from typing import Any, Final, Literal, NoReturn
from weakref import WeakKeyDictionary, ref

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import AllgatherOptions

from hpc_fl.comm import buffers
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.group.mailbox import Mailbox
from hpc_fl.comm.group.members import Members, known_groups
from hpc_fl.comm.mirror import device_tensor
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.process_group import backends_of, unwrapped, uses_nccl
from hpc_fl.comm.transport import Buffer, Counts, ReduceOp, Request, RequestGroup, Shorter, Transport
from hpc_fl.comm.window import Window, no_windows_error
from hpc_fl.errors import DeadRanksError, TransportError, TransportTimeout

_MEMBERS: Final[WeakKeyDictionary[dist.ProcessGroup, Members]] = WeakKeyDictionary()
_OPERATIONS: Final = buffers.Operations(sum="SUM", min="MIN", max="MAX", prod="PRODUCT")
_SHORT_BYTES: Final = 1024
"""An allgather of up to so many bytes in all is a control message, whose time is that of its hops."""
_PEER_GONE: Final = re.compile(
    r"connection (closed|reset|refused)|socket.*closed|broken pipe|(read|write) error|remote process exited"
)
"""The words with which gloo and NCCL report a lost connection."""
_HOST: Final = torch.device("cpu")


def transport_on(
    group: dist.ProcessGroup, host: str | None = None, *, device: torch.device | None = None
) -> GroupTransport:
    """Return a transport over the ranks and backends of ``group``. Every rank of the group must call this.

    Args:
        group: The process group.
        host: Replaces the host name in the first call for a group, so that one machine can play several.
        device: The device of the caller's tensors. The default is the current GPU if the group has NCCL.
    """
    if group not in _MEMBERS:
        # The ranks exchange a hash of their host's name and a random number. Rank 0's number names the group.
        host_hash = blake2b((host or socket.gethostname()).encode(), digest_size=7).digest()
        # The hosts are not known yet, so a provisional transport assumes that all ranks share one.
        unplaced = GroupTransport(group, Members([0] * group.size(), ""), device)
        table = allgather_integers(unplaced, int.from_bytes(host_hash, "little"), randbits(62))
        _MEMBERS[group] = Members(table[:, 0].tolist(), f"hpc_fl-{table[0, 1]:x}")
    try:
        on_host = _MEMBERS[group].on_host(group)
    except RuntimeError as error:
        raise translated("connecting a gloo group", error) from error
    return GroupTransport(group, _MEMBERS[group], device, on_host=on_host)


@dataclass
class Traffic:
    """The bytes that a rank has ``sent`` on a group and its subgroups, and its part of a node's ``link``."""

    sent: float = 0.0
    link: float = 0.0


class GroupTransport(Transport):
    """A Transport on a process group. Create it with :func:`transport_on`.

    All ranks must launch in one order, and under NCCL together with the script's own collectives on the
    group. A duplicate does not lift that rule. Under NCCL, waiting for GPU tensors orders the current stream,
    and does not block the host. :meth:`isend` and :meth:`irecv` take effect at the next :meth:`deliver`.

    Attributes:
        device: The GPU from which NCCL sends, or the host.
    """

    concurrent = False
    accepts_device_buffers = True
    has_windows = False

    def __init__(
        self,
        group: dist.ProcessGroup,
        members: Members,
        device: torch.device | None,
        traffic: Traffic | None = None,
        on_host: dist.ProcessGroup | None = None,
    ) -> None:
        self._on_host = ref(on_host or group)
        self._group = ref(group)
        self.members = members
        self.traffic = traffic or Traffic()
        self.rank = group.rank()
        self.size = group.size()
        self._local = [rank for rank, host in enumerate(members.hosts) if host == members.hosts[self.rank]]
        self.node = self._local[0]
        self.local_size = len(self._local)
        self.local_rank = self._local.index(self.rank)

        self._takes_host_memory = "cpu" in backends_of(group)
        on_gpu = torch.cuda.is_available() if device is None else device.type == "cuda"
        # A group with both backends uses NCCL only if the caller's tensors are on a GPU.
        self.nccl = uses_nccl(group) and (on_gpu or not self._takes_host_memory)
        self.device = _HOST
        if self.nccl:
            self.device = device if device and on_gpu else torch.device("cuda", torch.cuda.current_device())
        self.name = f"the script's process group ({'NCCL' if self.nccl else group.name()})"
        self._mailbox = Mailbox()

    @property
    def group(self) -> dist.ProcessGroup:
        """The group. The reference is weak, so that a forgotten transport keeps no connection open."""
        if (group := self._group()) is None:
            raise TransportError(
                "the process group has been destroyed. Set the training up again on a new one."
            )
        return group

    def group_for(self, tensor: Tensor) -> dist.ProcessGroup:
        """Return the group that sends ``tensor``: the script's from a GPU, and otherwise its gloo twin."""
        if tensor.is_cuda:
            return self._group() or self.group  # The property raises the error for a destroyed group.
        group = self.group
        twin = self._on_host()
        if twin is group or twin is None:
            return group
        # The script may change its timeout at any time, as torchtitan does after the first step.
        script_backend = unwrapped(group._get_backend(_HOST))
        twin_backend = unwrapped(twin._get_backend(_HOST))
        if (timeout := script_backend.options._timeout) != twin_backend.options._timeout:
            twin_backend._set_default_timeout(timeout)
        return twin

    def launch(
        self,
        kind: Literal["alltoall", "allgather"],
        send: Buffer,
        recv: Buffer,
        send_bytes: Counts = (),
        recv_bytes: Counts = (),
    ) -> Request:
        """Start to move the bytes of ``send`` into ``recv`` (collective).

        An all-to-all has equal parts, unless the bytes to and from each rank are given.
        """
        return self.prepare(kind, send, recv, send_bytes, recv_bytes)()

    def prepare(
        self,
        kind: Literal["alltoall", "allgather"],
        send: Buffer,
        recv: Buffer,
        send_bytes: Counts = (),
        recv_bytes: Counts = (),
    ) -> Callable[[], Request]:
        """Return :meth:`launch` as a function. For GPU tensors under NCCL, it may be called repeatedly."""
        source = self._for_backend(_bytes_of(send))
        target = _bytes_of(recv)
        # The backend writes on the source's device. The request copies from there to a target elsewhere.
        landing = target if target.device == source.device else source.new_empty(target.numel())
        is_short = source.is_cpu and target.numel() <= _SHORT_BYTES

        if kind == "allgather" and not is_short:
            method = "_allgather_base"
            arguments = (landing, source)
            ring_traffic = self._ring((self.size - 1) * source.numel())
            return partial(self._start, kind, method, arguments, target, *ring_traffic)

        if kind == "allgather":
            # A short allgather runs as an all-to-all, which takes one hop. gloo's ring takes one per rank.
            source = source.repeat(self.size)
        sizes = send_bytes or [source.numel() // self.size] * self.size
        off_rank_bytes = source.numel() - sizes[self.rank]
        off_node_bytes = source.numel() - sum(map(sizes.__getitem__, self._local))
        alltoall_args = landing, source, list(recv_bytes), list(send_bytes)
        return partial(
            self._start, kind, "alltoall_base", alltoall_args, target, off_rank_bytes, off_node_bytes
        )

    def _start(
        self, what: str, method: str, arguments: tuple[Any, ...], target: Tensor, sent: float, link: float
    ) -> Request:
        """Call the group's ``method(*arguments)``, and add ``sent`` and ``link`` to the traffic.

        The first argument is the output tensor, or a list of it. If that tensor is not ``target``, waiting
        for the request copies it there. ``what`` names the collective in errors.
        """
        self.traffic.sent += sent
        self.traffic.link += link
        landing = arguments[0][0] if isinstance(arguments[0], list) else arguments[0]
        return _Launched(what, getattr(self.group_for(landing), method), arguments, landing, target)

    def enqueue(self, kind: Literal["allgather", "reduce_scatter"], send: Tensor, recv: Tensor) -> Request:
        """Run a collective of flat GPU tensors in the order of the current stream. The host does not wait.

        Since torch 2.8, NCCL runs such a call on that very stream, which saves two events and a wait.
        """
        nbytes = self._ring((self.size - 1) * min(send.nbytes, recv.nbytes))
        options = AllgatherOptions() if kind == "allgather" else dist.ReduceScatterOptions()
        options.asyncOp = False
        request = self._start(kind, f"_{kind}_base", (recv, send, options), recv, *nbytes)
        request.wait()
        return request

    def _for_backend(self, tensor: Tensor) -> Tensor:
        """Return the tensor if the backend takes its memory, and otherwise a copy that it takes."""
        backend_takes_it = self.nccl if tensor.is_cuda else self._takes_host_memory
        if backend_takes_it:
            return tensor
        if self.nccl:
            return tensor.pin_memory().to(self.device, non_blocking=True)
        return tensor.cpu() if self._takes_host_memory else tensor.cuda()  # The backend is "cuda:gloo".

    def _ring(self, nbytes: float) -> tuple[float, float]:
        """Return the (sent, link) bytes of a rank that sends ``nbytes`` around a ring. See :class:`Traffic`.

        The ring leaves each node once, and the node's ranks share the bytes on that link equally.
        """
        link_bytes = nbytes / self.local_size if self.local_size < self.size else 0.0
        return nbytes, link_bytes

    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        target = _tensor_of(buf)
        options = dist.AllreduceOptions()
        options.reduceOp = getattr(dist.ReduceOp, _OPERATIONS[op])
        # A ring allreduce is a reduce-scatter and an allgather, each of (size - 1) / size of the buffer.
        nbytes = self._ring(2 * (self.size - 1) / self.size * target.nbytes)
        return self._start("allreduce", "allreduce", ([self._for_backend(target)], options), target, *nbytes)

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        target = _bytes_of(buf)
        options = dist.BroadcastOptions()
        options.rootRank = root
        self._start(
            "broadcast", "broadcast", ([self._for_backend(target)], options), target, sent=0, link=0
        ).wait()

    def barrier(self) -> None:
        self.allreduce(np.zeros(1, np.int32))  # NCCL's own barrier guesses the device.

    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self.launch("allgather", send, recv).wait()

    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        buffers.gather_counts(send, recv, counts, self.rank, self.size)
        source = _tensor_of(send)
        target = _tensor_of(recv)
        # Each rank pads its part to the longest count, and the padding is dropped afterwards.
        rows = source.new_empty(self.size, max(1, *counts))
        self.allgather(torch.nn.functional.pad(source, (0, rows.shape[1] - len(source))), rows)
        target[: sum(counts)].copy_(torch.cat([row[:count] for row, count in zip(rows, counts, strict=True)]))

    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        source = _tensor_of(send)
        send_counts = [len(source) if rank == root else 0 for rank in range(self.size)]
        recv_counts = [len(source) if self.rank == root else 0] * self.size
        self.alltoallv(source, send_counts, source[:0] if recv is None else recv, recv_counts)

    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        self.launch("alltoall", send, recv).wait()

    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        source = _tensor_of(send)[: sum(send_counts)]
        target = _tensor_of(recv)[: sum(recv_counts)]
        send_bytes = [count * source.itemsize for count in send_counts]
        recv_bytes = [count * source.itemsize for count in recv_counts]
        self.launch("alltoall", source, target, send_bytes, recv_bytes).wait()

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        self._mailbox.send(_bytes_of(buf), dest, tag)
        return RequestGroup([])

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        return self._mailbox.receive(_bytes_of(buf), source, tag, shorter)

    def deliver(self) -> Phases[int]:
        """Move the messages of all :meth:`isend` calls, and return the bytes of framing sent (collective)."""
        return self._mailbox.deliver(partial(self.launch, "alltoall"), self.size, self.device)

    def split(self, color: int, key: int = 0) -> GroupTransport:
        """See Transport. The ranks keep their order, as in torch's subgroups, which are created only once."""
        table = allgather_integers(self, color, known_groups())
        colors = table[:, 0]
        # torch's new_group works only if all ranks know the same number of groups.
        may_register = bool((table[:, 1:] == table[0, 1:]).all())
        parts = [np.flatnonzero(colors == part_color).tolist() for part_color in np.unique(colors)]
        if len(parts) == 1:
            return self.dup()
        try:
            subgroup, members = self.members.subgroup(self.group, parts, register=may_register)
            return GroupTransport(subgroup, members, self.device, self.traffic)
        except RuntimeError as error:
            raise translated("creating a subgroup", error) from error

    def dup(self) -> GroupTransport:
        return GroupTransport(self.group, self.members, self.device, self.traffic, self._on_host())

    def close(self) -> None:
        """Do nothing, because the groups belong to torch."""

    def window(self, elements: int) -> Window:
        raise no_windows_error(self.name, "a one-sided window")

    def _unsupported(self, *_: object, **__: object) -> NoReturn:
        raise TransportError(f"{self.name} has only collectives, and can neither be revoked nor shrunk")

    send = revoke = agree = shrink = abort = _unsupported


class _Launched:
    """The Request of a collective, whose result is in ``landing`` and belongs in ``target``."""

    def __init__(
        self, what: str, call: Callable[..., Any], arguments: tuple[Any, ...], landing: Tensor, target: Tensor
    ) -> None:
        self._what = what
        self._copy = None if landing is target else (target, landing)
        try:
            self._work = call(*arguments)
        except RuntimeError as error:
            raise translated(what, error) from error

    def wait(self, timeout: float | None = None) -> None:
        """Wait within the group's timeout, and drop torch's work object, which holds the tensors."""
        work = self._work
        copy = self._copy
        self._work = None
        self._copy = None
        try:
            if work is not None:
                work.wait()
        except RuntimeError as error:
            raise translated(self._what, error) from error
        if copy is not None:
            target, landing = copy
            target.copy_(landing)

    def done(self) -> bool:
        if self._work is not None and self._work.is_completed():
            self.wait()
        return self._work is None


def translated(what: str, error: RuntimeError) -> RuntimeError:
    """Convert an error of torch by its text, because its type reveals neither a timeout nor a lost rank."""
    text = f"{what} on the script's process group: {error}"
    if isinstance(error, torch.OutOfMemoryError):
        return torch.OutOfMemoryError(text)
    if "timed out" in text.lower() or "timeout" in text.lower():
        return TransportTimeout(text)
    return DeadRanksError(text, ()) if _PEER_GONE.search(text.lower()) else TransportError(text)


def _tensor_of(buf: Buffer) -> Tensor:
    """Return a flat tensor on the memory of a contiguous buffer. A read-only array is copied."""
    if isinstance(buf, Tensor):
        return buf.view(-1)
    if not isinstance(buf, np.ndarray):
        return device_tensor(buf).view(-1)
    return torch.from_numpy(buf if buf.flags.writeable else buf.copy()).view(-1)


def _bytes_of(buf: Buffer) -> Tensor:
    tensor = _tensor_of(buf)
    return tensor.view(torch.uint8) if tensor.numel() else tensor.new_empty(0, dtype=torch.uint8)
