"""The counts of the messages that a gate has admitted, and their entries in the audit log."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from hpc_fl.comm.gate.kind import MessageKind, Protection


@dataclass(slots=True)
class Traffic:
    """The messages of one kind and protection that a gate has admitted.

    Attributes:
        kind: Their kind.
        protection: Their protection, or None if they were sent in the clear.
        calls: The number of sending calls.
        nbytes: The size of the buffers in these calls. Each buffer counts once, whoever receives it.
    """

    kind: MessageKind
    protection: Protection | None
    calls: int = 0
    nbytes: int = 0

    def entry(self, *, noise: bool | None) -> dict[str, Any]:
        """Return the audit log's entry. ``noise`` says whether the updates had noise, if that is known."""
        return {
            "kind": self.kind.name,
            "form": self.protection or "clear",
            "noise": noise if self.kind.update else False,
            "calls": self.calls,
            "bytes": self.nbytes,
        }


def form_of_updates(traffic: Iterable[Traffic]) -> str | None:
    """Return the least protected form in which updates were sent, or None if none were."""
    forms = {tally.protection for tally in traffic if tally.kind.update and tally.nbytes}
    if None in forms:
        return "in the clear"
    return next((form for form in ("encrypted", "masked") if form in forms), None)
