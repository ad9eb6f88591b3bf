"""A transport whose ranks are threads of one process, for tests and for single-rank runs without MPI.

All ranks share one hub. Every operation posts a message there under a key that both sides can compute (group,
source, dest, tag, sequence number), so messages stay in order and collectives never mix.
"""

import itertools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from functools import reduce
from operator import and_
from secrets import token_hex
from typing import Any, Final, NoReturn
from weakref import WeakSet

import numpy as np
import numpy.typing as npt

from hpc_fl.comm import buffers
from hpc_fl.comm.staging import stages_device_buffers
from hpc_fl.comm.threads.hub import Hub, HubRequest, InProcessWindow, Key, WindowMemory
from hpc_fl.comm.transport import Buffer, Counts, ReduceOp, Request, RequestGroup, Shorter, Transport
from hpc_fl.errors import TransportError, TransportTimeout

Array = npt.NDArray[Any]

_OPS: Final = buffers.Operations[Callable[..., Array]](
    sum=np.add, min=np.minimum, max=np.maximum, prod=np.multiply
)
_JOIN_GRACE: Final = 1.0


class InProcessTransport(Transport):
    """A Transport for one rank in a group of threads. Create it with `solo` or `run_ranks`.

    `send` copies the buffer and never blocks. Reductions run in rank order. A rank's failure ends all waits.
    """

    name = "in-process"
    concurrent = True
    accepts_device_buffers = True

    def __init__(self, hub: Hub, group: Hashable, members: Sequence[int], rank: int) -> None:
        """Create rank `rank` of the group whose world ranks are `members`."""
        self._hub = hub
        self._group = group
        hub.members[group] = members
        self.rank = rank
        self.size = len(members)
        hosts = hub.hosts
        local_ranks = [
            peer
            for peer, world_rank in enumerate(members)
            if not hosts or hosts[world_rank] == hosts[members[rank]]
        ]
        self.node = local_ranks[0]
        self.local_rank = local_ranks.index(rank)
        self.local_size = len(local_ranks)
        self._collectives = itertools.count()
        self._memberships = itertools.count()
        self._subgroups: WeakSet[InProcessTransport] = WeakSet()
        self._sent: defaultdict[Hashable, int] = defaultdict(int)
        self._posted: defaultdict[Hashable, int] = defaultdict(int)

    @stages_device_buffers
    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        buffers.check_rank(dest, self.size, "dest")
        data = buffers.host_array(buf).tobytes()
        number = self._sent[dest, tag]
        self._sent[dest, tag] += 1
        self._hub.put((self._group, self.rank, dest, tag, number), self.rank, data)

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        self.send(buf, dest, tag)
        return RequestGroup([])

    @stages_device_buffers
    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        buffers.check_rank(source, self.size, "source")
        target = buffers.host_array(buf, written=True).reshape(-1).view(np.uint8)
        what = f"rank {self.rank}: receive from rank {source} (tag {tag})"
        number = self._posted[source, tag]
        self._posted[source, tag] += 1

        def finish(messages: list[bytes]) -> None:
            data = np.frombuffer(messages[0], np.uint8)
            buffers.check_length(what, data.size, target.size, shorter)
            target[: data.size] = data

        return HubRequest(self._hub, (self._group, source, self.rank, tag, number), (source,), what, finish)

    def _start_collective(
        self, kind: str, message: object, finish: Callable[[list[Any]], None]
    ) -> HubRequest:
        """Post this rank's message to all ranks. On completion, `finish` gets all messages in rank order."""
        key = (self._group, next(self._collectives))
        what = f"rank {self.rank}: {kind}"

        def check(messages: list[tuple[str, object]]) -> None:
            if any(other != kind for other, _ in messages):
                kinds = "; ".join(f"{rank}: {other}" for rank, (other, _) in enumerate(messages))
                raise TransportError(f"ranks called different collectives, by rank: {kinds}")
            finish([value for _, value in messages])

        self._hub.put(key, self.rank, (kind, message))
        return HubRequest(self._hub, key, range(self.size), what, check)

    def _allgather_objects(self, kind: str, message: object) -> list[Any]:
        """Post this rank's message, wait, and return all ranks' messages in rank order."""
        messages: list[Any] = []
        self._start_collective(kind, message, messages.extend).wait()
        return messages

    @stages_device_buffers
    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        array = buffers.host_array(buf, written=True)
        combine = _OPS[op]
        buffers.check_reducible(buf)
        if self.size == 1:
            return RequestGroup([])

        def finish(parts: list[Array]) -> None:
            np.copyto(array, parts[0])
            for part in parts[1:]:
                combine(array, part, out=array)

        return self._start_collective(f"allreduce {op} of {array.dtype}[{array.size}]", array.copy(), finish)

    @stages_device_buffers
    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self.allgatherv(send, recv, buffers.gather_counts(send, recv, None, self.rank, self.size))

    @stages_device_buffers
    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        buffers.gather_counts(send, recv, counts, self.rank, self.size)
        whole = buffers.host_array(recv, written=True)
        _concatenate(self._allgather_objects("allgather", buffers.host_array(send).copy()), whole)

    @stages_device_buffers
    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        recv = buffers.gather_target(send, recv, root, self.rank, self.size)
        whole = None if recv is None else buffers.host_array(recv, written=True)

        local_part = buffers.host_array(send).reshape(-1).copy()
        parts = self._allgather_objects(f"gather to {root}", local_part if whole is None else local_part[:0])
        if whole is not None:  # The root's own part is not posted, because a hub may be remote.
            parts[root] = local_part
            _concatenate(parts, whole)

    @stages_device_buffers
    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        counts = buffers.equal_parts(send, recv, self.size)
        self.alltoallv(send, counts, recv, counts)

    @stages_device_buffers
    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        buffers.check_alltoall(send, send_counts, recv, recv_counts, self.size)
        source = buffers.host_array(send)
        target = buffers.host_array(recv, written=True)
        parts = np.split(source.reshape(-1)[: sum(send_counts)].copy(), np.cumsum(send_counts)[:-1])
        local_part, parts[self.rank] = parts[self.rank], parts[self.rank][:0]  # It need not leave this rank.
        received = [peer_parts[self.rank] for peer_parts in self._allgather_objects("alltoall", parts)]
        received[self.rank] = local_part
        _concatenate(received, target)

    @stages_device_buffers
    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        buffers.check_rank(root, self.size, "root")
        flat = buffers.host_array(buf, written=self.rank != root).reshape(-1)
        message = flat.copy() if self.rank == root else None
        messages = self._allgather_objects(f"broadcast from {root} of {flat.dtype}[{flat.size}]", message)
        if self.rank != root:
            np.copyto(flat, messages[root])

    def barrier(self) -> None:
        if self.size > 1:
            self._allgather_objects("barrier", None)

    def split(self, color: int, key: int = 0) -> "InProcessTransport":
        if color < 0:
            raise TransportError(f"split: color {color} is negative")
        # Each request is (color, key, random token). Rank 0's token makes the new group's name unique.
        requests = self._allgather_objects("split", (color, key, token_hex(8)))
        ranks = sorted(range(self.size), key=lambda rank: requests[rank][1])
        name = color, requests[0][2]
        subgroup = self._subgroup([rank for rank in ranks if requests[rank][0] == color], name)
        self._subgroups.add(subgroup)
        return subgroup

    def _subgroup(self, ranks: list[int], name: Hashable) -> "InProcessTransport":
        """Return this rank's transport in a new group of `ranks`, which must include this rank."""
        world_ranks = self._hub.members[self._group]
        return type(self)(self._hub, name, [world_ranks[rank] for rank in ranks], ranks.index(self.rank))

    def dup(self) -> "InProcessTransport":
        return self.split(0)

    def window(self, elements: int) -> InProcessWindow:
        memories = self._allgather_objects("window", WindowMemory(np.zeros(elements, np.float32)))
        return InProcessWindow(self.rank, memories, self._hub.timeout, self.barrier)

    def leave(self) -> None:
        """Simulate this rank's death for the other ranks. The calling thread must then return."""
        with self._hub.changed:
            self._hub.dead.add(self._hub.members[self._group][self.rank])
            self._hub.changed.notify_all()

    def revoke(self) -> None:
        for group in self._subgroups:
            group.revoke()
        with self._hub.changed:
            self._hub.revoked.add(self._group)
            self._hub.changed.notify_all()

    def _allgather_living(self, message: object) -> tuple[Key, dict[int, Any]]:
        key = (self._group, "living", next(self._memberships))
        return key, self._hub.living(key, self.rank, message)

    def agree(self, flags: int) -> int:
        return int(reduce(and_, self._allgather_living(flags)[1].values()))

    def shrink(self) -> "InProcessTransport":
        key, living = self._allgather_living(None)
        return self._subgroup(list(living), key)

    def abort(self, code: int) -> NoReturn:
        self._hub.fail(f"rank {self.rank} aborted with exit code {code}")
        raise SystemExit(code)

    def close(self) -> None:
        """Do nothing: a rank that is a thread holds nothing to be released."""


def _concatenate(parts: Sequence[Array], whole: Array) -> None:
    joined = np.concatenate([part.reshape(-1) for part in parts])
    if joined.size > whole.size:
        raise TransportError(f"received {joined.size} elements, the buffer has {whole.size}")
    whole.reshape(-1)[: joined.size] = joined


def solo() -> InProcessTransport:
    """Return a single-rank transport (rank 0 of 1) that needs no MPI."""
    return InProcessTransport(Hub(None), "world", [0], 0)


def run_ranks[T](
    size: int,
    fn: Callable[[InProcessTransport], T],
    timeout: float = 60.0,
    *,
    hosts: Sequence[Hashable] | None = None,
) -> list[T]:
    """Run a function on several ranks, each a thread of this process.

    If a rank raises, the waits of the other ranks raise TransportError and the first exception is re-raised.

    Args:
        size: The number of ranks.
        fn: Called on each rank with that rank's transport.
        timeout: The limit in seconds of the whole run.
        hosts: The name of the host that each rank plays. By default all are on one.

    Returns:
        The results of `fn` in rank order.

    Raises:
        TransportTimeout: If ranks are still running at the limit. They are left behind as daemon threads.

    Example:
        >>> run_ranks(3, lambda transport: transport.rank)
        [0, 1, 2]
    """
    hub = Hub(timeout)
    hub.hosts = hosts
    results: dict[int, T] = {}
    failures: list[BaseException] = []

    def run(rank: int) -> None:
        try:
            results[rank] = fn(InProcessTransport(hub, "world", range(size), rank))
        except BaseException as error:
            failures.append(error)
            hub.fail(f"rank {rank} failed: {type(error).__name__}: {error}")

    threads = [
        threading.Thread(target=run, args=(rank,), name=f"rank {rank}", daemon=True) for rank in range(size)
    ]
    end = time.monotonic() + timeout + _JOIN_GRACE
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, end - time.monotonic()))

    if failures:
        raise failures[0]
    if late := [str(rank) for rank, thread in enumerate(threads) if thread.is_alive()]:
        raise TransportTimeout(f"rank {', '.join(late)} still running after {timeout} s")
    return [results[rank] for rank in range(size)]
