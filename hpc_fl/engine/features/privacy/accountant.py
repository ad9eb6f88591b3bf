"""The privacy accountant of a run: it reports epsilon from the recorded calls and enforces the budget.

::

    before a round    reserve the most that the round can cost, and write the reservation to disk
    during it         admit each call of the mechanism
    after it          add the calls of all ranks to the account, and compute epsilon

A reservation is charged only if its round crashes, because nobody knows how far that round got.

``Calls`` is a Counter of the noise mechanism's calls by (group, event). The group says whose data a call
exposes: a party id, a name, or None for everybody. The event describes the noise. Between Counters, ``-``
drops the counts that are not positive, ``&`` is the minimum and ``|`` the maximum.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import lru_cache
from typing import Any

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.features.privacy.account_store import AccountStore, snapshot_of
from hpc_fl.errors import ConfigError, PrivacyError
from hpc_fl.exchange import ExchangeResult
from hpc_fl.privacy.account import Account, Guarantee, decode_calls, encode_calls, scale_calls, worst_epsilon
from hpc_fl.privacy.record import Calls, Event, Group, PrivacyRecord, no_guarantee_error
from hpc_fl.training.evaluation.evaluate import Scores


@dataclass(eq=False)
class PrivacyCallback(Callback):
    """Composes the records of all ranks into one guarantee. Every rank must call :meth:`open` first.

    Args:
        record: This rank's record of the mechanism's calls.
        transport: All ranks of the run.
        store: Keeps the account for later sessions.
        delta: The delta of the guarantee.
        budget: The largest epsilon that the run may reach, or None for no limit.
        warn: Receives a sentence when the guarantee changes, or a stored run has none.
        needs_guarantee: Whether the run ends if no epsilon holds, even without a budget. If one rank
            needs that, all do.
        advice: The sentence that says how to train without a guarantee.
        local_rounds: The rounds of local work in one update, by which forecasts are multiplied.
        background: Whether parties train between rounds, so that one more update can be in flight.
        per_party: Whether every update that counts must come with a call for its party, as in DP-SGD.
        samples_move: Whether a sample can move to another party between rounds.
    """

    record: PrivacyRecord
    transport: Transport
    store: AccountStore
    _: KW_ONLY
    delta: float
    budget: float | None
    warn: Callable[[str], None]
    needs_guarantee: bool = True
    advice: str = ""
    local_rounds: int = 1
    background: bool = False
    per_party: bool = False
    samples_move: bool = False

    def __post_init__(self) -> None:
        self.account = Account()
        self._forecast: Calls = Counter()  # The calls that all ranks expect in the next round.
        self._reservation: Calls = Counter()  # The calls that are reserved on disk.
        self._used: Calls = Counter()  # The calls of all ranks since the reservation was made.
        self._stop: tuple[str | None] | None = None  # The cached result of stop_reason().
        self._session: Calls = Counter()  # The calls of all ranks in this session.
        self._rounds = 0  # The rounds that have begun in this session.
        self._updates: Counter[Group] = Counter()  # The updates that have counted in this session.
        self._calls_before_round = 0
        # The following concern this rank alone.
        self._shared: Calls = Counter()  # The calls that the other ranks know of.
        self._shared_forecast: Calls = Counter()  # The forecast that the other ranks know of.
        self._allowed: Calls = Counter()  # The reservation, with the keys of ``_comparable``.
        self._drawn: Calls = Counter()  # The calls that have been drawn from ``_allowed``.
        self._unreserved: Calls = Counter()  # The calls that were admitted beyond the reservation.
        self._collect()

    @property
    def round_cost(self) -> Calls:
        """The most that one update of every party can cost."""
        return self._by_unit(self._forecast)

    @property
    def _reserved(self) -> Calls:
        """The part of the reservation that no collected call has used."""
        used = _comparable(self._used)
        # A key is (group, event). The unary plus drops the counts that are not positive.
        return +Counter(
            {key: n - used[key[0], _without_participants(key[1])] for key, n in self._reservation.items()}
        )

    def open(self, earlier: Account | None) -> None:
        """Add the account of earlier sessions, and start to enforce the budget.

        Args:
            earlier: The account so far, or None for a new run.

        Raises:
            ConfigError: If no epsilon holds for a run that needs a guarantee, or that has a budget and is new
                or has kept it so far. Also if a new run's budget is too small for one round.
        """
        if earlier is not None:
            # Continue the earlier account, and add to it what this session's set-up has recorded.
            self._require_same_bound(earlier)
            earlier.calls += self.account.calls
            earlier.no_bound(self.account.unbounded)
            state = self.account.party_state
            self.account = earlier
            self._carry_state(state)
        if not self.account.unbounded and not self._forecast and not self.account.calls:
            self.account.no_bound(["nothing in this run calls the noise mechanism"])
        self._check_units()
        has_new_budget = earlier is None and self.budget is not None
        if self.account.unbounded and (self.needs_guarantee or has_new_budget):
            raise no_guarantee_error(self.account.unbounded, self.advice)
        if has_new_budget:
            self._require_one_round()
        if self.account.unbounded and earlier is not None:
            unenforced = "" if self.budget is None else " privacy.epsilon is not enforced."
            self.warn(f"no epsilon is reported for this run, because {self._why}.{unenforced}")
            self.budget = None
        self._store(Counter())
        self.record.guard = self  # From now on, the record asks ``admit`` before each call.

    def _require_same_bound(self, earlier: Account) -> None:
        # Version 0 was never stored: it stands for a release without an account, whose runs always resume.
        had_bound = earlier.version > 0 and not earlier.unbounded
        if had_bound and self.budget is not None and self.account.unbounded:
            raise ConfigError(
                f"privacy.epsilon: this run has kept a budget of {self.budget:g}, but no epsilon would hold "
                f"from now on, because {self._why}. Undo that change to resume, or start a new run."
            )

    def _require_one_round(self) -> None:
        assert self.budget is not None
        if (first := self._epsilon_with(self._next_reservation())) > self.budget:
            raise ConfigError(
                f"privacy.epsilon: got {self.budget:g}, and the first round alone comes to {first:.3g}. Use "
                "a larger noise multiplier or budget; hpc-fl epsilon computes the noise that a budget needs."
            )

    @property
    def _why(self) -> str:
        return "; and ".join(self.account.unbounded)

    @property
    def guarantee(self) -> Guarantee | None:
        """The guarantee of all recorded calls, or None if no bound holds."""
        if self.account.unbounded:
            return None
        return Guarantee.of(self.account.calls, self.delta, (event for _, event in self.round_cost))

    def before_round(self, round_: int) -> None:
        if self.samples_move and self._keeps_bound:  # Data that have just been read may have no bound.
            self._collect()
            if self.account.unbounded:
                raise self._lost_bound_error()
        if self.stop_reason() is not None:
            raise PrivacyError(f"round {round_ + 1} could exceed the budget privacy.epsilon={self.budget:g}")
        self.account.releases += 1
        self._store(self._next_reservation())
        self._rounds += 1
        self._stop = None
        self._calls_before_round = self._session.total()

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        had_bound = not self.account.unbounded
        self._collect()
        self._check_units()
        if not self.account.unbounded:
            self._check_noise_ran(round_, result.counted)
        if had_bound and self.account.unbounded:
            self._lose_bound()

    def after_evaluation(self, scores: Scores) -> None:
        self._update()

    on_interrupt = after_evaluation

    def after_run(self) -> None:
        """Charge the calls since the last round, and release what is left of the reservation."""
        self._update()
        self._store(Counter())

    def checkpoint_meta(self) -> Mapping[str, Any]:
        if not self.background:  # Nothing is in flight, so a resumed run continues from the exact account.
            self._update()
            self._store(Counter())
        return {"privacy": snapshot_of(self.account, self._by_unit(self._reserved))}

    def stop_reason(self) -> str | None:
        if self.budget is None:
            return None
        # The result is cached in a tuple, because None is a valid result.
        if self._stop is None:
            self._stop = (None,)
            if self._epsilon_with(self._next_reservation()) > self.budget:
                spent = self._epsilon_with(Counter())
                self._stop = (f"privacy budget spent: epsilon {spent:.3g} of {self.budget:g}",)
        return self._stop[0]

    def metrics(self) -> Mapping[str, Any]:
        guarantee = self.guarantee
        entries = {"no_guarantee": self._why} if guarantee is None else guarantee.metrics()
        return entries | {"releases": self.account.releases}

    def summary(self) -> Mapping[str, str]:
        self.after_run()  # Vertical runs release predictions after their last round.
        return {"privacy": str(self.guarantee or f"no guarantee: {self._why}")}

    def affordable(self, calls: Mapping[Event, int], group: Group) -> bool:
        """Return whether the calls fit into the reservation, or into what it leaves of the budget."""
        if self.budget is None:
            return True
        wanted = _comparable(Counter({(group, event): n for event, n in calls.items()}))
        extra = wanted - Counter({key: self._allowance(key) for key in wanted})
        return not extra or self._epsilon_with(self._reserved + self._unshared() + extra) <= self.budget

    def admit(self, event: Event, group: Group, count: int) -> None:
        """Draw calls from the reservation, or check them against the budget and write them to disk."""
        if self.account.unbounded:
            return
        key = group, _without_participants(event)
        if (extra := count - self._allowance(key)) <= 0:
            self._drawn[key] += count
            return
        if not self.affordable({event: count}, group):
            raise PrivacyError(
                f"a further noisy release would exceed the budget privacy.epsilon={self.budget:g}, so it "
                "was not made. The last checkpoint is within the budget."
            )
        self._drawn[key] += count
        self._unreserved[group, event] += extra
        self.store.write_unreserved(self.account, self._by_unit(self._unreserved))

    def _allowance(self, key: tuple[Group, Event]) -> int:
        """Return how many more calls of this kind the reservation covers on this rank."""
        return max(0, self._allowed[key] - self._drawn[key])

    def _unshared(self) -> Calls:
        """Return this rank's unreserved calls that the account does not have yet."""
        return self._unreserved & (self.record.calls() - self._shared) if self._unreserved else Counter()

    def _next_reservation(self) -> Calls:
        if not self.background:
            return self._forecast
        # In a round, a party can finish one update and start another, but it is never two updates ahead.
        left = scale_calls(self._forecast, self._rounds + 2) - self._session
        return self._forecast | (scale_calls(self._forecast, 2) & left)

    def _epsilon_with(self, more: Calls) -> float:
        return worst_epsilon(self.account.calls + self._by_unit(more), self.delta)

    def _by_unit(self, calls: Calls) -> Calls:
        """Return the calls as they are charged. Samples that move get the most exposed party's cost."""
        calls = self.account.as_charged(calls)
        if not self.samples_move:
            return calls
        worst: Calls = Counter()
        for (group, event), count in calls.items():
            if isinstance(group, int):
                worst[None, event] = max(worst[None, event], count)
        return worst + Counter({key: n for key, n in calls.items() if not isinstance(key[0], int)})

    def _store(self, reservation: Calls) -> None:
        """Write the account with a new reservation, from which calls may then be drawn."""
        with self.record.lock:
            unshared = self.record.calls() - self._shared
            self._unreserved = self._unshared()
            self.store.write(self.account, self._by_unit(reservation))
            if self._unreserved:
                self.store.write_unreserved(self.account, self._by_unit(self._unreserved))
            if reservation is not self._reservation:
                self._reservation = reservation
                self._allowed = _comparable(reservation)
            self._used = Counter()
            self._drawn = _comparable(unshared)

    def _collect(self) -> None:
        """Add the new calls, forecasts and reasons of all ranks (collective)."""
        calls = self.record.calls()
        forecast = self.record.next_round()
        changed = forecast is not self._shared_forecast
        # Each rank sends only what has changed: its new calls, and the rise and the fall of its forecast.
        report = {
            "calls": encode_calls(calls - self._shared),
            "more": encode_calls(forecast - self._shared_forecast) if changed else [],
            "less": encode_calls(self._shared_forecast - forecast) if changed else [],
            "unbounded": self.record.unbounded,
            "needs_guarantee": self.needs_guarantee,
            "party_state": () if self.account.party_state else self.record.party_state(),
        }
        ranks = allgather_json(self.transport, report)
        new, more, less = (
            decode_calls(entry for rank in ranks for entry in rank[name])
            for name in ("calls", "more", "less")
        )

        with self.record.lock:
            if state := [name for rank in ranks for name in rank["party_state"]]:
                self._carry_state(state)
            self._shared = calls
            self._shared_forecast = forecast
            if more or less:
                self._forecast = (
                    self._forecast
                    + scale_calls(more, self.local_rounds)
                    - scale_calls(less, self.local_rounds)
                )
            if new:
                self._session += new
                self.account.calls += self._by_unit(new)
                self._used += new
            if new or more or less:
                self._stop = None
            self.account.no_bound(reason for rank in ranks for reason in rank["unbounded"])
            self.needs_guarantee = any(rank["needs_guarantee"] for rank in (report, *ranks))

    def _carry_state(self, names: Sequence[str]) -> None:
        self._stop = None
        # The account answers whether it has charged earlier rounds again.
        if self.account.carry_state(names):
            self.warn(
                f"parties carry state between rounds ({', '.join(self.account.party_state)}), so sampling "
                "does not amplify the guarantee. The earlier rounds are charged again without it, which "
                "replaces their recorded epsilons."
            )

    def _update(self) -> None:
        """Collect all ranks' new calls, and react if the guarantee is lost with them (collective)."""
        had_bound = not self.account.unbounded
        self._collect()
        if had_bound and self.account.unbounded:
            self._lose_bound()

    def _lose_bound(self) -> None:
        """Store that no guarantee holds any more. Raise if the run must keep one, and warn otherwise."""
        self._store(self._reserved)
        if self._keeps_bound:
            raise self._lost_bound_error()
        self.warn(f"no epsilon is reported for this run from now on, because {self._why}.")

    @property
    def _keeps_bound(self) -> bool:
        return self.needs_guarantee or self.budget is not None

    def _lost_bound_error(self) -> PrivacyError:
        if self.budget is None:
            return PrivacyError(f"no epsilon holds for this run any more, because {self._why}. {self.advice}")
        return PrivacyError(f"privacy.epsilon={self.budget:g} cannot be kept, because {self._why}")

    def _check_units(self) -> None:
        if len({event.unit for _, event in (*self.account.calls, *self._forecast)}) > 1:
            self.account.no_bound(["some releases protect single samples and others whole parties"])

    def _check_noise_ran(self, round_: int, counted: Sequence[int]) -> None:
        """Withdraw the guarantee if data entered the model without a call of the mechanism."""
        if not self.per_party:
            if counted and self._session.total() == self._calls_before_round:
                self.account.no_bound([f"round {round_ + 1} added no noise"])
            return

        # Each party must have at least as many calls in this session as updates that have counted.
        self._updates.update(counted)
        calls: Counter[Group] = Counter()
        for (group, _), count in self._session.items():
            calls[group] += count
        if without_noise := [party for party in counted if calls[party] < self._updates[party]]:
            self.account.no_bound(
                [f"the update of party {without_noise[0]} in round {round_ + 1} had no noise"]
            )


@lru_cache(1 << 12)
def _without_participants(event: Event) -> Event:
    return replace(event, participants=None)


def _comparable(calls: Calls) -> Calls:
    """Drop the multiplier against participants, which depends on the cohort and is no part of the budget."""
    merged: Calls = Counter()
    for (group, event), count in calls.items():
        merged[group, _without_participants(event)] += count
    return merged
