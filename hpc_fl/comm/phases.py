"""Exchanges as generators, which overlap with training without a thread.

An exchange yields after it has launched a collective, and waits for that collective when it is resumed. Its
caller does other work in between. All ranks yield at the same points, so they launch in one order as long as
their callers resume the exchanges in one order.
"""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from typing import Final

type Phases[T] = Generator[bool | None, None, T]
"""An exchange that returns a T. Creating it does nothing, and each ``next`` runs one phase."""
SOON: Final = True
"""Yielded after launching a few bytes that announce the data. Resume such an exchange without other work."""


def complete[T](phases: Phases[T]) -> T:
    """Run the remaining phases of an exchange, and return its result."""
    try:
        while True:
            next(phases)
    except StopIteration as end:
        result: T = end.value
        return result


def within[T](context: Callable[[], AbstractContextManager[object]], phases: Phases[T]) -> Phases[T]:
    """Run each phase in a new ``context()``. A context that spans a yield would apply to the caller too."""
    while True:
        with context():
            try:
                hint = next(phases)
            except StopIteration as end:
                result: T = end.value
                return result
        yield hint


def with_pauses(count: int, phases: Phases[None]) -> Phases[None]:
    """Pause exactly ``count`` times, not counting :data:`SOON`, however many phases the exchange has.

    Ranks whose exchanges differ in length then reach their next common collective at the same point.
    """
    for _ in range(count):
        while next(phases, None):  # True for SOON. A finished exchange gives None, like an ordinary pause.
            yield SOON
        yield None
    complete(phases)


class Pipeline:
    """The exchanges in flight, each of which advances by one phase whenever another is added."""

    def __init__(self) -> None:
        self._running: list[Phases[None]] = []

    def __len__(self) -> int:
        return len(self._running)

    def add(self, phases: Phases[None]) -> None:
        """Launch an exchange, and then advance the earlier ones. The link therefore always has work."""
        self._running.append(phases)
        self._advance([phases, *self._running[:-1]])

    def drain(self) -> None:
        """Complete all exchanges."""
        while self._running:
            self._advance(list(self._running))

    def _advance(self, due: list[Phases[None]]) -> None:
        for phases in due:  # An exchange that yields SOON extends this loop.
            try:
                if next(phases):
                    due.append(phases)
            except StopIteration:
                self._running.remove(phases)
