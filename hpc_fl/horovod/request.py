"""A collective that this rank has asked for, by the name that it has on all ranks."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Self, TypeAlias

Facts: TypeAlias = tuple[tuple[str, object], ...]
"""What must be alike on all ranks: its name in messages, and a value of numbers, texts and tuples."""


class HorovodInternalError(RuntimeError):
    """A collective failed on all ranks: their calls differ, or a rank is gone."""


class HostsUpdatedInterrupt(RuntimeError):  # noqa: N818 - Horovod's name
    """Raised by a script on all ranks to begin anew; with ``skip_sync`` each goes on with its own state."""

    def __init__(self, skip_sync: bool) -> None:
        super().__init__(f"the training begins anew (skip_sync={skip_sync})")
        self.skip_sync = skip_sync


@lru_cache(4096)
def digest(what: object) -> int:
    """64 bits that ranks compare in place of a name or of facts, which must be hashable."""
    return int.from_bytes(blake2b(repr(what).encode(), digest_size=8).digest(), "little", signed=True)


@dataclass(eq=False)
class CollectiveRequest:
    """``carry`` moves the data, together with the other ranks, and returns the result.

    ``of_facts``: their digest, where it is known. ``own``: what may differ from rank to rank; ``everyone``
    has that of all ranks that take part, when the request is complete.
    """

    name: str
    facts: Facts
    carry: Callable[[], Any]
    of_facts: int | None = None
    own: str = ""
    began: float = field(default_factory=time.perf_counter)
    complete = single = False
    waiting: "Callable[[CollectiveRequest], Any] | None" = None
    result: Any = None
    error: BaseException | None = None

    def __post_init__(self) -> None:
        facts = digest(self.facts) if self.of_facts is None else self.of_facts
        self.digest = digest(self.name + self.own) ^ facts
        self.everyone: Sequence[str] = (self.own,)

    def wait(self) -> Any:
        """The result, when there is one; it is kept no longer than that: after it None."""
        if self.waiting is None:
            return None
        waiting, self.waiting = self.waiting, None
        return waiting(self)

    def alone(self) -> Self:
        """This request of a group of one, whose result is that of its only tensor."""
        self.single = True
        return self


def poll(handle: CollectiveRequest) -> bool:
    """Whether a call that was started is complete: :func:`synchronize` then returns at once."""
    return handle.complete


def synchronize(handle: CollectiveRequest) -> Any:
    """The result of a call that was started; waits for it. A second time None, as in Horovod."""
    return handle.wait()


Described: TypeAlias = tuple[Sequence[Sequence[object]], str]
"""The facts of a rank's request, and what is its own."""
