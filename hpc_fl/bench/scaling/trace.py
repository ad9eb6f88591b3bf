"""A record of the calls that rank 0 makes of its transport, and of its Python calls between those."""

import cProfile
import pstats
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Literal, NamedTuple, cast

from hpc_fl.comm.buffers import host_array
from hpc_fl.comm.transport import Buffer, ReduceOp, Request, Shorter, Transport

Group = Literal["world", "inside", "across"]
"""All ranks, those of rank 0's node, or the first rank of each node."""
COLLECTIVES: Final = ("allgather", "alltoall", "allreduce", "broadcast", "barrier")


class Event(NamedTuple):
    """A call of the transport.

    Attributes:
        call: "isend", "irecv", "wait" or one of :data:`COLLECTIVES`.
        group: The ranks.
        nbytes: The bytes of the buffer, or for "allgather" and "alltoall" those for each rank.
        peer: The other rank in the group. For "wait", the number of the send or receive, from 0.
        tag: The message's tag.
    """

    call: str
    group: Group
    nbytes: int = 0
    peer: int = 0
    tag: int = 0


@dataclass
class Trace:
    """The calls of rank 0 of ``ranks``, on nodes of ``per_node`` consecutive ranks."""

    ranks: int
    per_node: int
    events: list[Event] = field(default_factory=list)
    python_calls: int = 0
    """Those of the product. A call of the transport counts as a few, whatever the transport does."""
    requests: int = 0
    _profile: cProfile.Profile | None = None

    def record(self, work: Callable[[], object]) -> None:
        """Replace the calls so far, all of which must be complete, by those of ``work``."""
        self.events = []
        self.requests = 0
        self._profile = cProfile.Profile()
        self._profile.runcall(work)
        self.python_calls = vars(pstats.Stats(self._profile))["total_calls"]
        self._profile = None

    def add[T](self, event: Event, call: Callable[..., T], *arguments: object) -> T:
        """Note an event, and make its call without counting the Python calls inside."""
        self.events.append(event)
        if self._profile is None:
            return call(*arguments)
        self._profile.disable()
        try:
            return call(*arguments)
        finally:
            self._profile.enable()

    def count(self, *calls: str) -> int:
        """Return the number of these calls."""
        return sum(event.call in calls for event in self.events)

    def size_of(self, group: Group) -> tuple[int, int]:
        """Return a group's number of ranks, and how many of them are on rank 0's node."""
        sizes = {"world": self.ranks, "inside": self.per_node, "across": self.ranks // self.per_node}
        return sizes[group], 1 if group == "across" else self.per_node

    def swaps_in_pairs(self, group: Group) -> bool:
        """Return whether a group's ranks swap messages with partners, as in recursive doubling.

        Otherwise they all send in one direction, as in a ring, and rank 0 receives from rank -d for each
        message that it sends to rank d.
        """
        size = self.size_of(group)[0]
        events = [event for event in self.events if event.group == group]
        # These would be rank 0's sources in a ring. Any other sources mean an exchange in pairs.
        opposite = sorted(-event.peer % size for event in events if event.call == "isend")
        return opposite != sorted(event.peer for event in events if event.call == "irecv")

    @property
    def link_bytes(self) -> int:
        """The bytes that leave a node, if each rank sends its part of a collective directly."""
        return sum(event.nbytes * self._crossings(event) for event in self.events)

    def _crossings(self, event: Event) -> int:
        """Return how many copies of an event's bytes leave a node, if all of its ranks make the same call."""
        size, local = self.size_of(event.group)
        if size == local:  # The whole group is on one node.
            return 0
        if event.call == "isend":
            # Each rank of the node sends to the rank at the same distance d. Of a group's ``local`` ranks on
            # the node, min(d, local) then reach another node, and the node holds per_node / local groups.
            return min(event.peer, size - event.peer, local) * self.per_node // local
        # A rank's copies: one for each remote rank, or about two buffers in a ring allreduce.
        copies = {"allgather": size - local, "alltoall": size - local, "allreduce": 2, "broadcast": 1}
        return self.per_node * copies.get(event.call, 0)


def recording(transport: Transport, trace: Trace, group: Group = "world") -> Transport:
    """Return rank 0's ``transport`` with only the methods that ``trace`` can hold, which note their calls."""
    return cast("Transport", _Recording(transport, trace, group))


class _Recording:
    persistent = Transport.persistent  # in terms of isend and irecv

    def __init__(self, transport: Transport, trace: Trace, group: Group) -> None:
        self._transport = transport
        self._trace = trace
        self._group = group
        self.close = transport.close
        for name in ("name", "concurrent", "rank", "size", "local_rank", "local_size", "node"):
            setattr(self, name, getattr(transport, name))

    def dup(self) -> Transport:
        return recording(self._transport.dup(), self._trace, self._group)

    def split(self, color: int, key: int = 0) -> Transport:
        part = self._transport.split(color, key)
        return recording(part, self._trace, "inside" if part.local_size > 1 else "across")

    def allgather(self, send: Buffer, recv: Buffer) -> None:
        self._call("allgather", host_array(send).nbytes, send, recv)

    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        self._call("alltoall", host_array(send).nbytes // self._transport.size, send, recv)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        self._call("allreduce", host_array(buf).nbytes, buf, op)

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        self._call("broadcast", host_array(buf).nbytes, buf, root)

    def barrier(self) -> None:
        self._call("barrier", 0)

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        return self._start("isend", buf, dest, tag)

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        return self._start("irecv", buf, source, tag, shorter)

    def _call(self, call: str, nbytes: int, *arguments: object) -> None:
        self._trace.add(Event(call, self._group, nbytes), getattr(self._transport, call), *arguments)

    def _start(self, call: str, buf: Buffer, peer: int, tag: int, *more: object) -> Request:
        trace = self._trace
        event = Event(call, self._group, host_array(buf).nbytes, peer, tag)
        request = trace.add(event, getattr(self._transport, call), buf, peer, tag, *more)
        trace.requests += 1
        return _RecordedRequest(trace, Event("wait", self._group, peer=trace.requests - 1), request)


@dataclass
class _RecordedRequest:
    """A request that completes only when it is waited for, so that polling leaves no wait in the trace."""

    trace: Trace
    event: Event
    request: Any
    sleeps_while_waiting: ClassVar[bool] = True

    def wait(self, timeout: float | None = None) -> None:
        request = self.request
        self.request = None
        if request is not None:
            self.trace.add(self.event, request.wait, timeout)

    def done(self) -> bool:
        return self.request is None
