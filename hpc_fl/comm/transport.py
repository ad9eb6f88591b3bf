"""What every transport offers: point-to-point messages and collectives on contiguous buffers; Calls.

A buffer is a C-contiguous numpy array or torch tensor; its memory is read and written in place and nothing is
pickled. Ranks are those of the transport at hand; counts are in elements, not bytes. A method whose docstring
says "collective" must be called by every rank of the transport, in the same order on all.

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

_LOOKS: Final = 200
_FIRST_NAP: Final = 10e-6

Buffer: TypeAlias = Union[npt.NDArray[Any], "torch.Tensor"]
ReduceOp: TypeAlias = Literal["sum", "min", "max", "prod"]
Shorter: TypeAlias = Literal["any", "empty", "no"]
"""Which messages may be shorter than the buffer that receives them."""


class Request(Protocol):
    """A message or a collective under way; its buffers must be left alone until it is complete."""

    def wait(self, timeout: float | None = None) -> None:
        """Return when complete; calling it again is allowed and returns at once.

        `timeout` is in seconds; None means the transport's own limit. Raises TransportTimeout when it passes
        (the request stays under way and can be waited for again), TransportError when the operation failed.
        """

    def done(self) -> bool:
        """Whether it is complete; drives progress and never blocks. Raises TransportError when it failed."""


@dataclass(frozen=True)
class Several:
    """One request made of several, or of none: then it is complete."""

    requests: Sequence[Request]

    def wait(self, timeout: float | None = None) -> None:
        for request in self.requests:
            request.wait(timeout)

    def done(self) -> bool:
        complete = [request.done() for request in self.requests]  # every one must be driven
        return all(complete)


Addressed: TypeAlias = Sequence[tuple[Buffer, int]]
"""Buffers, each with the rank that it goes to, or comes from."""
Counts: TypeAlias = Sequence[int]
"""Numbers of elements, by rank."""


class Persistent(NamedTuple):
    """Messages that were prepared once, to be made any number of times."""

    run: Callable[[], None]
    """Sends, receives and waits for all. Raises TransportError."""
    close: Callable[[], None]
    """Frees what was prepared; to be called once, before the transport is closed."""


class Repeated(NamedTuple):
    """An allreduce that was prepared once, to be made any number of times: started, then waited for."""

    start: Callable[[], None]
    done: Callable[[], bool]
    """As of Request; after True the next one can be started."""
    wait: Callable[[], None]
    close: Callable[[], None]
    """Frees what was prepared; to be called once, before the transport is closed."""


class Transport(Protocol):
    """A group of ranks that exchange buffers. They raise TransportError, also on unusable buffers.

    What can be made of other calls is made of them here, for transports that have nothing faster.
    """

    rank: int
    """This process's number in the group, 0 to size - 1."""
    size: int
    """How many ranks the group has."""
    local_rank: int
    """This process's number among the group's ranks on the same machine."""
    local_size: int
    """How many of the group's ranks are on the same machine."""
    name: str
    """What carries the messages, for people: "Open MPI 5.0.11", "in-process"."""
    concurrent: bool
    """Whether several threads of this rank may use its transports at the same time."""

    def send(self, buf: Buffer, dest: int, tag: int = 0) -> None:
        """Send to `dest`; returns when `buf` may be changed, perhaps only after `dest` began to receive."""

    def recv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> None:
        """Receive from `source` into the head of `buf`.

        A message that is longer than `buf` is a TransportError, and so is a shorter one, unless `shorter` is
        "any", or "empty" and nothing came.
        """
        self.irecv(buf, source, tag, shorter).wait()

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> Request:
        """Start a send; `buf` must stay as it is until the request is complete."""

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: Shorter = "any") -> Request:
        """Start a receive; those from one source with one tag are filled in the order of posting.

        Where the message may be longer than `buf`, compare lengths first: Open MPI 5.0.11 writes on behind
        `buf`, from 4 KB on, before it reports the error.
        """

    def persistent(
        self, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
    ) -> Persistent:
        """Prepare to send each buffer to its rank and receive each from its rank, again and again.

        As `isend` and `irecv` do, but what is around a message is done once, here. The buffers stay in place.
        """
        return Persistent(partial(exchange, self, sends, receives, tag, shorter), lambda: None)

    def allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> None:
        """Reduce element by element over all ranks, in place; all ranks end with identical bits (collective).

        Takes 32- and 64-bit floats and integers of 8 to 64 bits; few MPI libraries add 16-bit floats. With
        "min" and "max" the result for NaN, and the sign of a zero, are not defined.
        """
        self.iallreduce(buf, op).wait()

    def iallreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Request:
        """Start an allreduce (collective)."""

    def repeated_allreduce(self, buf: Buffer, op: ReduceOp = "sum") -> Repeated:
        """Prepare allreduces of `buf`, which stays in place; a small one is faster then (collective)."""
        under_way: list[Request] = []

        def done() -> bool:
            return under_way[-1].done() and bool(under_way.pop())

        def wait() -> None:
            under_way.pop().wait()

        return Repeated(lambda: under_way.append(self.iallreduce(buf, op)), done, wait, under_way.clear)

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
        """A new group of the ranks that gave the same `color` (>= 0), ordered by (key, rank) (collective)."""

    def dup(self) -> "Transport":
        """A new group of the same ranks whose messages never meet this one's (collective)."""

    def window(self, elements: int) -> Window:
        """Memory of `elements` float32 zeros on this rank, for all ranks to write into (collective).

        Ranks may ask for different numbers. Raises TransportError where `concurrent` is False.
        """

    def revoke(self) -> None:
        """Let all calls on this group and on those made of it fail, on every rank, with DeadRanksError.

        Every rank that gets a DeadRanksError has to call it, before it turns to `shrink`: other living ranks
        may wait for this one. Windows are not reached. What held the transport is to be made anew.
        """

    def agree(self, flags: int) -> int:
        """The bits that the `flags` (0 to 2**31 - 1) of all living ranks have in common (collective).

        All get the same answer. Dead ranks do not matter, nor whether the transport was revoked.
        """

    def shrink(self) -> "Transport":
        """A new group of the living ranks, in the old order; works as `agree` does (collective)."""

    def abort(self, code: int) -> NoReturn:
        """End the whole job with exit code `code`, from any one rank, without waiting for the others."""

    def close(self) -> None:
        """Release what the transport holds; calling it again does nothing (collective)."""


def exchange(
    transport: Transport, sends: Addressed, receives: Addressed, tag: int = 0, shorter: Shorter = "any"
) -> None:
    """Send each buffer to its rank and receive each from its rank, as `isend` and `irecv` do; and wait."""
    under_way = [transport.irecv(buf, source, tag, shorter) for buf, source in receives]
    under_way += [transport.isend(buf, dest, tag) for buf, dest in sends]
    Several(under_way).wait()


class Calls:
    """The calls of this rank on one group of ranks; `group` names it alike on all of them.

    Transports write the fields themselves around whatever may block, which takes some 30 ns a call.
    """

    __slots__ = ("collectives", "group", "others", "under_way")

    def __init__(self, group: str) -> None:
        self.group = group
        self.collectives = 0
        """Collectives started; a rank waits for ever for one that has ended after fewer."""
        self.others = 0
        """Messages and waits started."""
        self.under_way: str | None = None
        """The call that blocks now, for people."""
        KNOWN[group] = self

    @contextmanager
    def collective(self, what: str) -> Iterator[None]:
        """Note a collective that takes so long that the few microseconds for this do not matter."""
        self.collectives += 1
        self.under_way = what
        try:
            yield
        finally:
            self.under_way = None


KNOWN: Final[dict[str, Calls]] = {}
"""By group; also those of closed transports, for other ranks may still wait there."""


def naps(longest: float = 50e-6) -> Iterator[float]:
    """Seconds to sleep between looks for what others do: first none, which only lets other threads have the
    GIL, then ever more, up to `longest`, so that waiting burns no core.
    """
    yield from [0.0] * _LOOKS
    nap = _FIRST_NAP
    while True:
        yield nap
        nap = min(2 * nap, longest)


def wait_until(done: Callable[[], bool], limit: float | None, what: str) -> None:
    """Ask `done` until it says so. Raises TransportTimeout, naming `what`, after `limit` seconds."""
    end = inf if limit is None else time.monotonic() + limit
    for nap in naps():
        if done():
            return
        if time.monotonic() > end:
            raise TransportTimeout(f"{what}: not complete within {limit} s")
        time.sleep(nap)
