"""The privacy account of a run: the recorded calls of all ranks and sessions, and their epsilon.

A call is one use of the Gaussian mechanism, and an event holds its privacy parameters. ``Calls`` counts them
by (group, event). A group is a set of protected units, such as one party's samples, and None means all units.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from hpc_fl.privacy.accounting import RELATIONS, epsilon_of, relation_of
from hpc_fl.privacy.record import Calls, Event, Group, Relation, Unit


@dataclass
class Account:
    """Everything that a run has released so far. It is identical on every rank.

    Attributes:
        calls: The recorded calls, and the reservations of rounds that crashed.
        releases: The number of rounds that have begun, including rounds that were repeated after a failure.
        unbounded: The reasons why no epsilon holds. A reason is never removed.
        version: Increases whenever the account is stored, so that the newest of several copies is known.
        names: The names of the parties by id, if sites can be absent.
        party_state: The state that parties carry between rounds, if they are drawn in cohorts of fixed size.
    """

    calls: Calls = field(default_factory=Counter)
    releases: int = 0
    unbounded: list[str] = field(default_factory=list)
    version: int = 0
    names: list[str] = field(default_factory=list)
    party_state: list[str] = field(default_factory=list)

    def no_bound(self, reasons: Iterable[str]) -> None:
        """Add reasons why no epsilon holds."""
        self.unbounded = list(dict.fromkeys([*self.unbounded, *reasons]))

    def carry_state(self, names: Iterable[str]) -> bool:
        """Note state that parties carry, and return whether that has changed the charge for earlier calls."""
        self.party_state = sorted({*self.party_state, *names})
        before = self.calls
        self.calls = self.as_charged(self.calls)
        return self.calls != before

    def as_charged(self, calls: Calls) -> Calls:
        """Return the calls without amplification by cohorts of fixed size, if parties carry state.

        One party's presence in such a cohort keeps another out, which shows in that party's later updates.
        Poisson sampling draws each party independently, and keeps its amplification.
        """
        if not self.party_state:
            return calls
        charged: Calls = Counter()
        for (group, event), count in calls.items():
            charged_event = replace(event, relation="add_or_remove", drawn=None) if event.drawn else event
            charged[group, charged_event] += count
        return charged

    def renumber(self, names: Sequence[str]) -> None:
        """Move each party's calls to its id in ``names``. Those of other parties are kept under their names.

        Ids can change if a run resumes from before some parties joined.
        """
        new_ids: dict[Group, int] = {f"party {name}": party for party, name in enumerate(names)}
        old_names: dict[Group, str] = {party: f"party {name}" for party, name in enumerate(self.names)}
        calls: Calls = Counter()
        for (group, event), count in self.calls.items():
            # Map the old id to a name, and the name to the new id. Any other group passes through unchanged.
            key = old_names.get(group, group)
            calls[new_ids.get(key, key), event] += count
        self.calls = calls
        self.names = list(names)

    def to_json(self) -> dict[str, Any]:
        """Return the account as JSON values."""
        return vars(self) | {"calls": encode_calls(self.calls)}

    @classmethod
    def from_json(cls, tree: Mapping[str, Any]) -> Account:
        """Rebuild an account from :meth:`to_json`. Other input raises KeyError, TypeError or ValueError."""
        calls = decode_calls(tree["calls"])
        names = list(tree.get("names", ()))
        state = list(tree.get("party_state", ()))
        return cls(calls, int(tree["releases"]), list(tree["unbounded"]), int(tree["version"]), names, state)


@dataclass(frozen=True)
class Guarantee:
    """An (epsilon, delta) guarantee for the most exposed unit.

    Attributes:
        epsilon: The bound against those who get the model, and do not know the cohorts.
        participants: The bound against another rank, or None if other ranks see updates without noise.
        delta: The delta of both bounds.
        unit: The protected unit.
        relation: How neighbouring data sets differ in that unit.
    """

    epsilon: float
    participants: float | None
    delta: float
    unit: Unit
    relation: Relation

    @classmethod
    def of(cls, calls: Calls, delta: float, planned: Iterable[Event] = ()) -> Guarantee:
        """Compute the guarantee of recorded calls.

        Args:
            calls: The calls of all ranks.
            delta: The delta of the guarantee.
            planned: The events of later rounds. They cost nothing, but name the unit if there are no calls.
        """
        events = {event for _, event in calls} or set(planned)
        unit: Unit = "party" if any(event.unit == "party" for event in events) else "sample"
        relation = relation_of(events)
        epsilon = worst_epsilon(calls, delta, relation)
        participants: float | None = epsilon
        if unit == "party":
            participants = _against_participants(calls, delta, relation)
        return cls(epsilon, participants, delta, unit, relation)

    def metrics(self) -> dict[str, Any]:
        """Return the entries of a round's record."""
        return {
            "epsilon": self.epsilon,
            "epsilon_participants": self.participants,
            "epsilon_of": self.unit,
            "epsilon_relation": self.relation,
            "delta": self.delta,
        }

    def __str__(self) -> str:
        participants = "no epsilon" if self.participants is None else f"{self.participants:.3g}"
        return (
            f"epsilon {self.epsilon:.3g} of a {self.unit} at delta {self.delta:g} (one {self.unit} "
            f"{RELATIONS[self.relation]}); against participants {participants}"
        )


def worst_epsilon(calls: Calls, delta: float, relation: Relation | None = None) -> float:
    """Return the largest epsilon of any group, with one neighbouring relation for all groups."""
    by_group: dict[Group, dict[Event, int]] = defaultdict(dict)
    for (group, event), count in calls.items():
        by_group[group][event] = count
    relation = relation or relation_of(event for _, event in calls)

    # The calls of the group None count for every group.
    everybody = Counter(by_group.pop(None, {}))
    # Groups with equal counts have equal epsilons, so each distinct profile is composed once.
    profiles = {frozenset(counts.items()) for counts in by_group.values()} or {frozenset()}
    return max(epsilon_of(everybody + Counter(dict(profile)), delta, relation) for profile in profiles)


def _against_participants(calls: Calls, delta: float, relation: Relation) -> float | None:
    """Return the epsilon against another rank, or None if such a rank sees any update without noise.

    A rank knows the cohort and its own noise. So sampling gives no amplification, and each event counts with
    the multiplier ``participants``.
    """
    visible: Calls = Counter()
    for (group, event), count in calls.items():
        if event.participants is None:
            return None
        visible[group, Event(event.unit, event.participants, event.relation)] += count
    return worst_epsilon(visible, delta, relation)


def without_sampling(event: Event) -> Event:
    """Return the event as it counts against somebody who knows which units were drawn."""
    return replace(event, rate=None, drawn=None)


def scale_calls(calls: Calls, factor: int) -> Calls:
    """Return the calls with every count multiplied by ``factor``."""
    return Counter({key: factor * count for key, count in calls.items() if factor > 0})


def encode_calls(calls: Calls) -> list[Any]:
    """Return the calls as JSON values: for each event its fields and its (group, count) pairs."""
    by_event: dict[Event, list[Any]] = defaultdict(list)
    for (group, event), count in calls.items():
        by_event[event].append([group, count])
    return [{"event": asdict(event), "counts": counts} for event, counts in by_event.items()]


def decode_calls(entries: Iterable[Mapping[str, Any]]) -> Calls:
    """Rebuild the calls from :func:`encode_calls`."""
    calls: Calls = Counter()
    for entry in entries:
        drawn = entry["event"]["drawn"]
        if drawn:  # JSON has turned the pair into a list, but an event must be hashable.
            drawn = tuple(drawn)
        event = Event(**{**entry["event"], "drawn": drawn})
        calls.update({(group, event): int(count) for group, count in entry["counts"]})
    return calls
