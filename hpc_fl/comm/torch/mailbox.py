"""Match the messages that arrive at a rank with the receives that it has posted."""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.buffers import check_length
from hpc_fl.comm.transport import CallCounters, Shorter
from hpc_fl.errors import DeadRanksError, TransportError, TransportTimeout

Bytes: TypeAlias = NDArray[np.uint8]

_FREE_POLLS: Final = 16


class Channel(IntEnum):
    """The separate tag ranges of a group."""

    USER = 0
    COLLECTIVE = 1
    SUM = 2
    """The negotiation of a bulk allreduce, which may run in a background thread."""
    RECEIPT = 3
    """The confirmation that a long message has been received."""
    DEVICE = 4
    """The negotiation of a message between GPUs."""
    MEMBERSHIP = 5
    """Agreement among the living ranks, which continues in a revoked group."""
    COLLECTIVE_RECEIPT = 6
    """As RECEIPT, for a message of a collective."""
    COLLECTIVE_DEVICE = 7
    """As DEVICE, for a message of a collective."""


_OF_COLLECTIVES: Final = frozenset(
    (Channel.COLLECTIVE, Channel.SUM, Channel.COLLECTIVE_RECEIPT, Channel.COLLECTIVE_DEVICE)
)
"""A rank that has given up a collective answers nothing more, so a wait for its answer must fail too."""


def receipt_channel(channel: int) -> Channel:
    """Return the channel of the receipt for a long message on `channel`."""
    return Channel.COLLECTIVE_RECEIPT if channel in _OF_COLLECTIVES else Channel.RECEIPT


def device_channel(channel: int) -> Channel:
    """Return the channel of the negotiation that follows an offer on `channel`."""
    return Channel.COLLECTIVE_DEVICE if channel in _OF_COLLECTIVES else Channel.DEVICE


class Key(NamedTuple):
    """The address of a message. `peer` is the other side's rank in the whole mesh, `context` a group's id."""

    peer: int
    context: int
    channel: int
    tag: int


@dataclass(frozen=True)
class Scope:
    """A group of ranks: its allotted id, the mesh ranks of its members, and its ancestors' ids."""

    context: int
    members: Sequence[int]
    ancestors: tuple[int, ...] = ()


class Message(NamedTuple):
    """A received message. If `offer` is set, `data` only describes a tensor on the sender's GPU."""

    data: Bytes
    offer: bool = False
    confirm: Callable[[], object] | None = None
    """Tells the sender of a long message that a receive has taken it."""

    def kept(self) -> "Message":
        """Return a message that owns its data, which may otherwise be in memory that is reused."""
        return self if self.data.flags.owndata else self._replace(data=self.data.copy())


class Pending:
    """A Request that another thread completes through `future`."""

    sleeps_while_waiting = True

    def __init__(self, what: str, timeout: float | None, calls: CallCounters) -> None:
        self.future: Future[Any] = Future()
        self.what = what
        self._timeout = timeout
        self._calls = calls
        self._polls = 0

    def wait(self, timeout: float | None = None) -> None:
        limit = self._timeout if timeout is None else timeout
        self._calls.others += 1
        self._calls.under_way = self.what
        try:
            self._block(limit)
        except TimeoutError:
            raise TransportTimeout(f"{self.what}: not complete within {limit} s") from None
        finally:
            self._calls.under_way = None

    def _block(self, limit: float | None) -> None:
        """Wait for completion, or raise TimeoutError after `limit` seconds."""
        self.future.result(limit)

    def done(self) -> bool:
        if not self.future.done():
            self._polls += 1
            if self._polls > _FREE_POLLS:
                time.sleep(0)  # A polling loop must not keep the GIL from the thread that reads messages.
            return False
        self.future.result()
        return True


class Receive(Pending):
    """A posted receive into `target`. Its result is the Message. The data is copied to a target."""

    def __init__(
        self, what: str, timeout: float | None, calls: CallCounters, target: Bytes | None, shorter: Shorter
    ) -> None:
        super().__init__(what, timeout, calls)
        self.target = target
        self._shorter = shorter

    def fill(self, message: Message) -> None:
        """Complete the receive with a message, or with an error if the message has a wrong length."""
        if message.confirm is not None:
            message.confirm()
        data = message.data
        target = self.target
        if target is None or message.offer:
            message = message.kept()
        elif data is not target:  # Otherwise the link has read the bytes straight into the target.
            try:
                check_length(self.what, data.size, target.size, self._shorter)
            except TransportError as error:
                self.future.set_exception(error)
                return
            target[: data.size] = data
        self.future.set_result(message)


class Mailbox:
    """The posted receives and unclaimed messages of a rank, and the failures that end a receive."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._posted: dict[Key, deque[Receive]] = {}
        self._arrived: dict[Key, deque[Message]] = {}
        self._revoked: set[int] = set()
        self._gone: dict[int, bool] = {}
        """The peers that send nothing more, and whether each crashed rather than said goodbye."""
        self._rejected: dict[int, str] = {}
        """The peers that were disconnected, and what each had sent."""
        self._missed: set[tuple[int, int]] = set()
        """The contexts and the peers that have exited in the middle of one of their collectives."""
        self.scopes: dict[int, Scope] = {}
        """The open groups by context."""

    def post(self, key: Key, receive: Receive) -> None:
        """Post a receive. It completes at once if its message has arrived or can never arrive."""
        with self._lock:
            revoked = self._is_revoked(key)
            message = None if revoked else _pop(self._arrived, key)
            error = None if message is not None else self.failure(key, receive.what)
            if message is None and error is None:
                self._posted.setdefault(key, deque()).append(receive)
        if message is not None:
            receive.fill(message)
        elif error is not None:
            receive.future.set_exception(error)

    def claim(self, key: Key) -> Receive | None:
        """Remove and return the oldest receive for `key`, so that a message can be read straight into it."""
        with self._lock:
            return _pop(self._posted, key)

    def deliver(self, key: Key, message: Message) -> None:
        """Complete the oldest receive for `key`, or keep a copy of the message until one is posted."""
        with self._lock:
            receive = _pop(self._posted, key)
            if receive is None:
                self._arrived.setdefault(key, deque()).append(message.kept())
                return
        receive.fill(message)

    def failure(self, key: Key, what: str) -> TransportError | None:
        """Return the error of an operation on `key` that can no longer complete, or None."""
        scope = self.scopes.get(key.context)
        if scope is None:
            return TransportError(f"{what}: the transport is closed")
        if not (self._gone or self._revoked or self._missed):
            return None

        # A collective may wait for a living rank that itself waits for the crashed one.
        is_collective = key.channel in _OF_COLLECTIVES
        # It therefore fails if any member has crashed (_gone is True) or has exited in the middle of one.
        # Other operations fail only if their own peer is gone.
        dead = [
            rank
            for rank, peer in enumerate(scope.members)
            if (peer == key.peer and peer in self._gone)
            or (is_collective and (self._gone.get(peer) or (key.context, peer) in self._missed))
        ]
        for rank in dead:
            if sent := self._rejected.get(scope.members[rank]):
                return DeadRanksError(f"{what}: rank {rank} was disconnected, because it sent {sent}", dead)
        if dead:
            return DeadRanksError(f"{what}: rank {', '.join(map(str, dead))} has died or exited", dead)
        if self._is_revoked(key):
            return DeadRanksError(f"{what}: the transport was revoked", ())
        return None

    def is_broken(self, scope: Scope) -> bool:
        """Return whether the group was revoked or one of its members has crashed."""
        return scope.context in self._revoked or any(self._gone.get(peer) for peer in scope.members)

    def lose(self, peer: int, *, crashed: bool) -> None:
        """Record that `peer` sends nothing more, and fail the receives that depend on it."""
        with self._lock:
            self._gone.setdefault(peer, crashed)
        self._fail_hopeless()

    def reject(self, peer: int, sent: str) -> None:
        """Record, for the errors that follow :meth:`lose`, that `peer` has `sent` something unreadable."""
        self._rejected[peer] = sent

    def miss(self, context: int, peer: int) -> bool:
        """Fail a group's collectives, which `peer` has left. Return whether the other ranks may not know."""
        with self._lock:
            is_news = (context, peer) not in self._missed and self._gone.get(peer) is False
            self._missed.add((context, peer))
        self._fail_hopeless()
        return is_news

    def awaited(self) -> set[int]:
        """Return the peers from which a message is expected."""
        with self._lock:
            return {key.peer for key in self._posted}

    def revoke(self, context: int) -> None:
        """Fail all present and future operations of a group and its subgroups."""
        with self._lock:
            self._revoked.add(context)
        self._fail_hopeless()

    def close(self, context: int) -> None:
        """Forget a group and its unclaimed messages, and fail its posted receives."""
        with self._lock:
            self.scopes.pop(context, None)
            self._arrived = {key: kept for key, kept in self._arrived.items() if key.context != context}
        self._fail_hopeless()

    def is_stuck(self) -> bool:
        """Return whether the lock stays taken for a second, as it does if this very thread holds it."""
        if acquired := self._lock.acquire(timeout=1):
            self._lock.release()
        return not acquired

    def _is_revoked(self, key: Key) -> bool:
        if not self._revoked or key.channel == Channel.MEMBERSHIP:
            return False
        scope = self.scopes.get(key.context)
        return scope is not None and not self._revoked.isdisjoint((scope.context, *scope.ancestors))

    def _fail_hopeless(self) -> None:
        """Remove the posted receives that can no longer complete, and fail them outside the lock."""
        with self._lock:
            hopeless = [key for key in self._posted if self.failure(key, "") is not None]
            failed = [
                (posted, self.failure(key, posted.what))
                for key in hopeless
                for posted in self._posted.pop(key)
            ]
        for receive, error in failed:
            receive.future.set_exception(error)


def _pop[T](queues: dict[Key, deque[T]], key: Key) -> T | None:
    """Remove and return the oldest item under `key`, or None. An emptied queue is deleted."""
    queue = queues.get(key)
    if queue is None:
        return None
    if len(queue) == 1:
        del queues[key]
    return queue.popleft()
