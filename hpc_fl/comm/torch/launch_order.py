"""One order of NCCL calls on all ranks, whichever threads and groups the calls come from.

NCCL matches calls by their order alone, and can deadlock if two ranks use their communicators in different
orders. Once all ranks of an operation have posted it, each proposes a logical time, and the latest proposal
counts. One thread per rank launches the operations in the order of these times. This is Skeen's total-order
multicast. The earliest unfinished operation is first on all its ranks, so no cycle of waits can form.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final

from hpc_fl.errors import TransportError

_JOIN_SECONDS: Final = 10.0


@dataclass(eq=False)
class Ticket:
    """A place in the order. `time` is this rank's proposal until `launch` is set."""

    time: int
    launch: Callable[[], Any] | None = None
    launched: Future[Any] = field(default_factory=Future)


class LaunchOrder:
    """The queue of operations of rank `rank` of `size`. Its thread starts on first use."""

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        self._clock = 0
        self._changed = threading.Condition()
        self._tickets: list[Ticket] = []
        self._thread: threading.Thread | None = None
        self._error: TransportError | None = None

    def propose(self) -> Ticket:
        """Reserve a unique time. Later operations wait until the ticket is decided or withdrawn."""
        with self._changed:
            if self._error is not None:
                raise self._error
            if self._thread is None:
                self._thread = threading.Thread(target=self._serve, name="hpc_fl nccl", daemon=True)
                self._thread.start()
            self._clock += 1
            # time = clock * size + rank, so that no two ranks propose the same time.
            ticket = Ticket(self._clock * self._size + self._rank)
            self._tickets.append(ticket)
            return ticket

    def decide(self, ticket: Ticket, time: int, launch: Callable[[], Any]) -> Future[Any]:
        """Schedule `launch` at `time`, the latest of all proposals, and return the future of its result."""
        with self._changed:
            self._clock = max(self._clock, time // self._size)  # Later proposals must exceed this time.
            ticket.time = time
            ticket.launch = launch
            self._changed.notify()
        return ticket.launched

    def withdraw(self, ticket: Ticket) -> None:
        """Give up a ticket, unless it has been decided."""
        with self._changed:
            if ticket.launch is None and ticket in self._tickets:
                self._tickets.remove(ticket)
                self._changed.notify()

    def fail(self, error: TransportError) -> None:
        """Fail all waiting and future operations, and let the thread end."""
        with self._changed:
            self._error = error
            waiting = self._tickets
            self._tickets = []
            self._changed.notify()
        for ticket in waiting:
            ticket.launched.set_exception(error)

    def join(self) -> None:
        """Wait for the thread after `fail`, but not for ever, because it may be connecting to a dead rank."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_JOIN_SECONDS)

    def _next(self) -> Ticket | None:
        """Wait until the earliest ticket is decided, and remove and return it. Return None after `fail`."""
        with self._changed:
            while self._error is None:
                first = min(self._tickets, key=lambda ticket: ticket.time, default=None)
                if first is not None and first.launch is not None:
                    self._tickets.remove(first)
                    return first
                self._changed.wait()
        return None

    def _serve(self) -> None:
        while (ticket := self._next()) is not None:
            assert ticket.launch is not None
            try:
                result = ticket.launch()
            except Exception as error:
                ticket.launched.set_exception(error)
            else:
                ticket.launched.set_result(result)
            del ticket  # It refers to the tensor.
