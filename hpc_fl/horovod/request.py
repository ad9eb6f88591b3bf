"""Named collective requests, which are also the handles of asynchronous calls, and Horovod's exceptions."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Self, TypeAlias

Facts: TypeAlias = tuple[tuple[str, object], ...]
"""A request's metadata that must match on all ranks: (label, value) pairs of numbers, text and tuples."""


class HorovodInternalError(RuntimeError):
    """A collective failed on all ranks: their calls differ, or a rank is gone."""


class HostsUpdatedInterrupt(RuntimeError):  # noqa: N818 - Horovod's name
    """Raised by a script on all ranks to restart elastic training. ``skip_sync`` keeps each rank's state."""

    def __init__(self, skip_sync: bool) -> None:
        super().__init__(f"the training restarts (skip_sync={skip_sync})")
        self.skip_sync = skip_sync


@lru_cache(4096)
def digest(what: object) -> int:
    """Return a signed 64-bit hash of a name or of facts, which is equal across processes."""
    return int.from_bytes(blake2b(repr(what).encode(), digest_size=8).digest(), "little", signed=True)


@dataclass(eq=False)
class CollectiveRequest:
    """A collective that this rank has submitted, and the handle of its result.

    Attributes:
        name: The name that matches the request across ranks.
        facts: The metadata that must be equal on all ranks.
        carry: Performs the communication and returns the result.
        of_facts: The digest of ``facts``, if it is already known.
        own: Text that may differ between ranks. After completion, ``everyone`` has each participant's.
        sequence: If not empty, all ranks submit the requests with this label in the same order.
        single: Whether the caller gets the result's only tensor instead of a list.
        waiting: The engine's function that waits for a started request. :meth:`wait` clears it.
    """

    name: str
    facts: Facts
    carry: Callable[[], Any]
    of_facts: int | None = None
    own: str = ""
    sequence: str = ""
    began: float = field(default_factory=time.perf_counter)
    complete = single = False
    waiting: "Callable[[CollectiveRequest], Any] | None" = None
    result: Any = None
    error: BaseException | None = None

    def __post_init__(self) -> None:
        facts_digest = digest(self.facts) if self.of_facts is None else self.of_facts
        # If this digest is equal on all ranks, the engine executes the request without comparing details.
        self.digest = digest(self.name + self.own) ^ facts_digest
        self.everyone: Sequence[str] = (self.own,)

    def wait(self) -> Any:
        """Block until the request is complete and return its result. Later calls return None."""
        if self.waiting is None:
            return None
        waiting = self.waiting
        self.waiting = None
        return waiting(self)

    def alone(self) -> Self:
        """Mark a group of one tensor, so that its result is the tensor instead of a list. Returns self."""
        self.single = True
        return self


def poll(handle: CollectiveRequest) -> bool:
    """Return whether an asynchronous call is complete, so that :func:`synchronize` would not block."""
    return handle.complete


def synchronize(handle: CollectiveRequest) -> Any:
    """Wait for an asynchronous call and return its result. As in Horovod, a second call returns None."""
    return handle.wait()


Described: TypeAlias = tuple[Sequence[Sequence[object]], str]
"""A request as other ranks see it: its ``facts`` and its ``own`` text."""
