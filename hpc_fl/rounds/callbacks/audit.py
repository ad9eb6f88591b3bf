"""Writes a rank's audit log after every round."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from hpc_fl.rounds.callbacks.base import Callback
from hpc_fl.telemetry.audit import Audit


@dataclass(frozen=True)
class AuditLogging(Callback):
    """Appends the bytes that this rank has sent, and the privacy spent so far, to its audit log.

    Attributes:
        log: The rank's audit log.
        privacy: Returns the accountant's entries for the round.
    """

    log: Audit
    privacy: Callable[[], Mapping[str, Any]] = dict

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        self.log.add(rounds_done, bytes_sent, self.privacy())
