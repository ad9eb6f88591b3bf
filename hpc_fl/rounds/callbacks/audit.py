"""Writes a rank's audit log after every round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from hpc_fl.exchange import ExchangeResult
from hpc_fl.exchange.secure import ProtectedResult
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.rounds.callbacks.base import Callback
from hpc_fl.telemetry.audit import Audit


@dataclass(eq=False)
class AuditLogging(Callback):
    """Appends what this rank has sent, in which form, and the privacy spent so far to its audit log.

    The form is taken from the exchange's result and from the rank's calls of the noise mechanism.

    Attributes:
        log: The rank's audit log.
        privacy: Returns the accountant's entries for the round.
        record: This rank's calls of the noise mechanism.
        hosted: The ids of the parties that this rank hosts.
    """

    log: Audit
    privacy: Callable[[], Mapping[str, Any]] = dict
    record: PrivacyRecord = field(default_factory=PrivacyRecord)
    hosted: Collection[int] = ()
    _form: str = field(default="", init=False)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        noised = {group for group, event in self.record.calls() if event.unit == "sample"}
        sent = {party for party in result.counted if party in self.hosted}
        noisy, form = bool(noised & sent if sent else noised), "in the clear"
        if isinstance(result, ProtectedResult):
            noisy, form = noisy or result.noisy, result.form
        self._form = f"with noise and {form}" if noisy else form

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        self.log.add(rounds_done, bytes_sent, {"updates": self._form, **self.privacy()})
