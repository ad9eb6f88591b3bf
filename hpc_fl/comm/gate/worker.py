"""The identity of a site in an elastic run, where its rank changes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class SiteWorker:
    """The worker of an elastic run that stands behind a gate.

    Attributes:
        name: Its lasting name, such as ``worker2@node7``.
        generation: The number of its present generation.
        is_forwarded: Whether a launcher at another site receives its output.
    """

    name: str
    generation: int
    is_forwarded: bool

    @property
    def number(self) -> int:
        """The number in the name."""
        return worker_number(self.name)


def worker_number(name: str) -> int:
    """Return the number in a worker's name. For a worker that founded the run, it is its first rank."""
    return int(name.partition("@")[0].removeprefix("worker"))
