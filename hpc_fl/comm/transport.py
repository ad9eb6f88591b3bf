"""The transport interface: point-to-point messages and collectives on contiguous buffers.

A buffer is a C-contiguous NumPy array or torch tensor. Its memory is read and written in place, without
serialisation. Ranks are numbered within the transport's group, and counts are in elements, not bytes. Every
rank must call the methods marked "collective", in the same order.

The built-in transports also accept CUDA tensors, CuPy arrays and tensors that are split across devices
(:mod:`hpc_fl.comm.staging`). Receiving into one of these is cheapest with `shorter="no"`.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn, Protocol, TypeAlias, Union

import numpy.typing as npt

from hpc_fl.comm.window import Window
from hpc_fl.errors import TransportTimeout

if TYPE_CHECKING:
    import torch

_BUSY_POLLS: Final = 200
_FIRST_SLEEP: Final = 10e-6

Buffer: TypeAlias = Union[npt.NDArray[Any], "torch.Tensor"]
ReduceOp: TypeAlias = Literal["sum", "min", "max", "prod"]
Shorter: TypeAlias = Literal["any", "empty", "no"]
"""Whether a receive accepts a message shorter than its buffer: any, only an empty one, or none."""


class Request(Protocol):
    """A handle of a nonblocking operation. Do not touch its buffers until it is complete."""

    def wait(self, timeout: float | None = None) -> None:
        """Block until the operation is complete. Further calls return at once.

        Args:
            timeout: The limit in seconds. None uses the transport's limit.

        Raises:
            TransportTimeout: If the limit passes. The request stays in flight and can be waited for again.
            TransportError: If the operation failed.
        """

    def done(self) -> bool:
        """Drive progress without blocking, and return whether it is complete. Raises TransportError."""


@dataclass(frozen=True)
class RequestGroup:
    """A Request that is complete when all of `requests` are. With no requests it is complete at once."""

    requests: Sequence[Request]

    def wait(self, timeout: float | None = None) -> None:
        for request in self.requests:
            request.wait(timeout)

    def done(self) -> bool:
        complete = [request.done() for request in self.requests]  # every one must be driven
        return all(complete)


Addressed: TypeAlias = Sequence[tuple[Buffer, int]]
"""Pairs of a buffer and its destination or source rank."""
Counts: TypeAlias = Sequence[int]
"""Numbers of elements, by rank."""


class Persistent(NamedTuple):
    """A set of sends and receives that is prepared once and can be run any number of times."""

    run: Callable[[], None]
    """Sends, receives and waits for all. Raises TransportError."""
    close: Callable[[], None]
    """Frees the prepared requests. Call it once, before closing the transport."""


class RepeatedAllreduce(NamedTuple):
    """An allreduce that is prepared once and can be started and waited for any number of times."""

    start: Callable[[], None]
    done: Callable[[], bool]
    """Polls like `Request.done`. After it returns True, the next allreduce can be started."""
    wait: Callable[[], None]
    close: Callable[[], None]
    """Frees the prepared request. Call it once, before closing the transport."""


class Transport(Protocol):
    """A group of ranks that exchange buffers, like an MPI communicator.

    Methods raise TransportError if communication fails or a buffer is unusable. `recv`, `persistent`,
    `allreduce` and `repeated_allreduce` have default implementations in terms of the other methods.
    """

    rank: int
    """This process's number in the group, 0 to size - 1."""
    size: int
    """The number of ranks in the group."""
    local_rank: int
    """This process's number among the group's ranks on the same machine."""
    local_size: int
    """The number of the group's ranks on this machine."""
    node: int | None = None
    """The group's first rank on this machine. With None, ranks are grouped by host name."""
    name: str
    """The display name of the underlying library, such as "Open MPI 5.0.11" or "in-process"."""
    concurrent: bool
    """Whether several threads of this rank may use its transports at the same time."""

    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        """Send `buf` to rank `dest`. Returns once `buf` may be reused, which may wait for the receiver."""

    def recv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> None:
        """Receive a message into the start of a buffer.

        Args:
            buf: The buffer to fill.
            source: The sending rank.
            tag: The tag that the sender used.
            shorter: Whether the message may be shorter than `buf`: "any", only if "empty", or "no".

        Raises:
            TransportError: If the message is longer than `buf`, or shorter than `shorter` allows.
        """
        self.irecv(buf, source, tag, shorter).wait()

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        """Start a send; `buf` must stay as it is until the request is complete."""

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        """Start a nonblocking `recv`. Receives with the same source and tag complete in posting order.

        If the message may be longer than `buf`, compare the lengths first. From 4 KB on, Open MPI 5.0.11
        copies the sender's length straight into `buf`, and reports the error only afterwards. A probe would
        see the length, but then no receive could be posted before its message arrives.
        """

    def persistent(
        self, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
    ) -> Persistent:
        """Prepare a set of sends and receives for repeated use, so that their set-up is paid only once.

        Args:
            sends: Pairs of a buffer and its destination. Every run reuses the same buffers.
            receives: Pairs of a buffer and its source.
            tag: The tag of all messages.
            shorter: As in `recv`.

        Returns:
            A handle that runs the exchange, and that the caller must close.
        """
        return Persistent(partial(exchange, self, sends, receives, tag, shorter), lambda: None)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        """Reduce `buf` elementwise over all ranks, in place, with bitwise identical results (collective).

        It accepts 32- and 64-bit floats and integers of 8 to 64 bits; few MPI libraries add 16-bit floats.
        With "min" and "max", the result for NaN and the sign of zero are undefined.
        """
        self.iallreduce(buf, op).wait()

    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        """Start an allreduce (collective)."""

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> RepeatedAllreduce:
        """Prepare repeated in-place allreduces of `buf`, which speeds up small ones (collective)."""
        in_flight: list[Request] = []

        def done() -> bool:
            # A completed request is removed, as in wait. Requests are truthy, so the result is then True.
            return in_flight[-1].done() and bool(in_flight.pop())

        def wait() -> None:
            in_flight.pop().wait()

        return RepeatedAllreduce(
            lambda: in_flight.append(self.iallreduce(buf, op)), done, wait, in_flight.clear
        )

    def allgather(self, send: Buffer, recv: Buffer) -> None:
        """Concatenate `send` (n elements on every rank) of all ranks into `recv` (size * n) (collective)."""

    def allgatherv(self, send: Buffer, recv: Buffer, counts: Counts) -> None:
        """Like allgather with `counts[r]` elements from rank r, the same on all ranks (collective)."""

    def gather(self, send: Buffer, recv: Buffer | None, root: int = 0) -> None:
        """Concatenate `send` of all ranks into `recv` on `root`; others may pass None (collective)."""

    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        """Send the r-th of `size` equal parts of `send` to rank r; parts arrive by rank (collective)."""

    def alltoallv(self, send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts) -> None:
        """Like alltoall with `send_counts[r]` elements to, `recv_counts[r]` from rank r (collective)."""

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        """Copy `buf` of `root` into `buf` of all others, of the same dtype and size (collective)."""

    def barrier(self) -> None:
        """Return when every rank has called it (collective)."""

    def split(self, color: int, key: int = 0) -> "Transport":
        """Return the subgroup of ranks with the same `color` (>= 0), ordered by (key, rank) (collective)."""

    def dup(self) -> "Transport":
        """Return a new transport over the same ranks whose messages never match this one's (collective)."""

    def window(self, elements: int) -> Window:
        """Allocate `elements` float32 zeros on this rank that every rank can write one-sidedly (collective).

        The size may differ between ranks. Raises TransportError if `concurrent` is False.
        """

    def revoke(self) -> None:
        """Make all calls on this group and its subgroups raise DeadRanksError on every rank.

        A rank that gets DeadRanksError must call this before `shrink`, because surviving ranks may be waiting
        for it. Windows are not revoked. Objects that hold the transport must be rebuilt.
        """

    def agree(self, flags: int) -> int:
        """Return the bitwise AND of all living ranks' `flags` (0 to 2**31 - 1) (collective).

        All ranks get the same result, even if ranks have died or the transport was revoked.
        """

    def shrink(self) -> "Transport":
        """Return a new group of the living ranks in their old order, even after `revoke` (collective)."""

    def abort(self, code: int) -> NoReturn:
        """End the whole job with exit code `code`, from any one rank, without waiting for the others."""

    def close(self) -> None:
        """Release what the transport holds; calling it again does nothing (collective)."""


def exchange(
    transport: Transport, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
) -> None:
    """Post all receives and sends, given as (buffer, rank) pairs, and wait until they are complete."""
    requests = [transport.irecv(buf, source, tag, shorter) for buf, source in receives]
    requests += [transport.isend(buf, dest, tag) for buf, dest in sends]
    RequestGroup(requests).wait()


class CallCounters:
    """Counters of this rank's calls on one group, which the stall detector reads.

    `group` is an id that all members share. Transports update the fields inline around each call that may
    block, which costs about 30 ns.
    """

    __slots__ = ("collectives", "group", "others", "under_way")

    def __init__(self, group: str) -> None:
        self.group = group
        self.collectives = 0
        """The number of collectives started. A member that exited after fewer will never join this one."""
        self.others = 0
        """The number of blocking calls and waits started."""
        self.under_way: str | None = None
        """The description of the call that is blocking now, if any."""
        CALLS_BY_GROUP[group] = self

    @contextmanager
    def collective(self, what: str) -> Iterator[None]:
        """Record a collective as in flight during the block. It costs a few microseconds."""
        self.collectives += 1
        self.under_way = what
        try:
            yield
        finally:
            self.under_way = None


CALLS_BY_GROUP: Final[dict[str, CallCounters]] = {}
"""The counters of every group by id, including closed groups, in which other ranks may still be waiting."""


def backoff_delays(longest: float = 50e-6) -> Iterator[float]:
    """Yield sleep times for a polling loop: zeros, which release the GIL, then a backoff up to `longest`."""
    yield from [0.0] * _BUSY_POLLS
    delay = _FIRST_SLEEP
    while True:
        yield delay
        delay = min(2 * delay, longest)


def wait_until(done: Callable[[], bool], limit: float | None, what: str) -> None:
    """Poll `done` until it returns True. Raises TransportTimeout, naming `what`, after `limit` seconds."""
    end = inf if limit is None else time.monotonic() + limit
    for delay in backoff_delays():
        if done():
            return
        if time.monotonic() > end:
            raise TransportTimeout(f"{what}: not complete within {limit} s")
        time.sleep(delay)
