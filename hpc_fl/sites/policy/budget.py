"""Charges the noise mechanism's calls at a site to the site's own ledger, before they are made."""

from __future__ import annotations

from collections import Counter

from hpc_fl.config import Config
from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.account import scale_calls
from hpc_fl.privacy.record import Calls, Event, Group, PrivacyRecord
from hpc_fl.sites.policy.ledger import BudgetLedger


class SiteBudget:
    """A :class:`hpc_fl.privacy.record.Guard` that stands before the run's own guard, and installs itself.

    A round is reserved on disk before it begins, so that a crash cannot hide it. What the round has not used
    is released with the next reservation.

    Args:
        ledger: The site's ledger.
        record: This rank's record of the mechanism's calls.
        config: The run's configuration.
    """

    def __init__(self, ledger: BudgetLedger, record: PrivacyRecord, config: Config) -> None:
        self._ledger = ledger
        self._record = record
        self._next = record.guard
        # The rounds of local training to charge in advance. An update holds all the rounds since the party's
        # last send, and a party that trains in the background can finish one and begin another in a round.
        self._updates = config.sends_apart["push"] * (2 if config.in_real_time else 1)
        noise = config.exchange.noise
        # The receivers see the message of a site with local noise, and know whether it was in the cohort. So
        # sampling amplifies nothing, and the bound must cover the replacement of the update.
        self._update_event = None if noise is None else Event("party", noise.multiplier / 2)
        # Both count calls by (group, event), where the group None stands for all of the site's data.
        self._used: Calls = Counter()
        self._charged: Calls = Counter()  # What the ledger has, which includes the reservation.
        record.guard = self

    @property
    def unbounded(self) -> tuple[str, ...]:
        """The reasons why no epsilon holds for what this site sends."""
        return self._record.unbounded

    def reserve_round(self) -> bool:
        """Charge the most that one more round can cost, and return whether the budget allowed it."""
        with self._record.lock:
            if self._update_event is not None:
                return self._charge(self._used + Counter({(None, self._update_event): 1}))
            return self._charge(self._used + scale_calls(self._record.next_round(), self._updates))

    def count_update(self) -> None:
        """Count a round in which this site has sent an update, if local noise is what protects it."""
        if self._update_event is not None:
            with self._record.lock:
                self._used[None, self._update_event] += 1

    def settle(self) -> None:
        """Release the part of the reservation that was not used."""
        with self._record.lock:
            self._charge(self._used.copy(), force=True)

    def describe(self) -> str:
        """Return the epsilon that all of the site's runs have spent, as a phrase."""
        ledger = self._ledger
        return f"epsilon {ledger.spent():.3g} of {ledger.epsilon:g} at delta {ledger.delta:g}"

    def admit(self, event: Event, group: Group, count: int) -> None:
        if event.unit == "sample":  # Calls on whole updates are recorded once for all ranks.
            key = group, event
            total = self._used[key] + count
            # Beyond the reservation, the ledger must agree first. The union of Counters is their maximum.
            if total > self._charged[key] and not self._charge(self._charged | Counter({key: total})):
                raise PrivacyError(
                    "a further noisy release would exceed the max_epsilon of this site's policy, so it was "
                    "not made"
                )
            self._used[key] += count
        if self._next is not None:
            self._next.admit(event, group, count)

    def _charge(self, calls: Calls, *, force: bool = False) -> bool:
        """Make ``calls`` this session's total in the ledger, and return whether the budget allowed it."""
        if charged := self._ledger.charge(calls, force=force):
            self._charged = calls
        return charged
