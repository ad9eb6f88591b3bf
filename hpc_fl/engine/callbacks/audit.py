"""Writes a rank's audit log after every round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from hpc_fl.comm.gate import Gate
from hpc_fl.comm.gate.traffic import form_of_updates
from hpc_fl.core.telemetry.audit import Audit
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.exchange import ExchangeResult
from hpc_fl.exchange.exchange import ProtectedResult
from hpc_fl.privacy.record import PrivacyRecord


@dataclass(eq=False)
class AuditLogging(Callback):
    """Appends what this rank has sent, in which form, and the privacy spent so far to its audit log.

    The messages and their form are those that the gate has admitted, and noise is taken from the rank's calls
    of the noise mechanism. Without a gate, or if no update left the rank, the form is the exchange's.

    Attributes:
        log: The rank's audit log.
        privacy: Returns the accountant's entries for the round.
        record: This rank's calls of the noise mechanism.
        hosted: The ids of the parties that this rank hosts.
        gate: The rank's gate under ``data.local``.
    """

    log: Audit
    privacy: Callable[[], Mapping[str, Any]] = dict
    record: PrivacyRecord = field(default_factory=PrivacyRecord)
    hosted: Collection[int] = ()
    gate: Gate | None = None
    _form: str = field(default="", init=False)
    _noisy: bool = field(default=False, init=False)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        # With noise for each sample (DP-SGD), the group of a call is its party.
        noised = {group for group, event in self.record.calls() if event.unit == "sample"}
        sent = {party for party in result.counted if party in self.hosted}
        self._noisy = bool(noised & sent if sent else noised)
        self._form = "in the clear"
        if isinstance(result, ProtectedResult):
            self._noisy = self._noisy or result.noisy
            self._form = result.form

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        form = self._form
        admitted = {}
        if self.gate is not None:
            traffic = self.gate.take()
            form = form_of_updates(traffic) or form
            messages = [message.entry(noise=self._noisy) for message in traffic]
            admitted = {"phase": "round", "messages": messages}
        updates = f"with noise and {form}" if self._noisy else form
        self.log.add(rounds_done, bytes_sent, {"updates": updates, **self.privacy(), **admitted})
