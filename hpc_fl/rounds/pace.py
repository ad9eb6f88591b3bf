"""How parties keep step, in virtual time: who arrives when, and with which version of the model they began.

Seconds are those of ``simulate``; nobody sleeps. Who arrives next does not depend on what is learned, so
every rank works the same arrivals off by itself, and the parties of a version train side by side on their
ranks:

    party 0   |--v0--|--v1--|--v2--|--v3--|       buffer 2: each second arrival makes a version
    party 1   |--v0--|--v1--|--v2--|--v3--|
    party 2   |------v0------------|--v3-->       arrives with what began three versions ago
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import chain
from math import cos, exp, log, pi, sqrt

import numpy as np
import torch
from torch import Tensor

from hpc_fl.counter import extend_keys, key
from hpc_fl.state import State
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import StepHook
from hpc_fl.training.seeding import Stream


@dataclass(frozen=True)
class Times:
    """How long parties take for a round of local work, with what travels before and after it: ``periods``,
    one for each party or one for all, as they are, or as the mean of what ``law`` draws anew each time
    (``spread``: the deviation of a log-normal's logarithm). ``links``: seconds more for each exchange.
    ``trace``: by party, the seconds of its rounds one after the other, from the beginning again after the
    last; then nothing is drawn.
    """

    periods: Sequence[float]
    seed: int
    law: str = "constant"
    spread: float = 0.5
    links: Sequence[float] = (0.0,)
    trace: Sequence[Sequence[float]] = ()

    def of(self, party: int, turn: int) -> float:
        """The seconds of the party's round number ``turn`` (from 0)."""
        link = self.links[party % len(self.links)]
        if self.trace:
            rounds = self.trace[party % len(self.trace)]
            return rounds[turn % len(rounds)] + link
        mean = self.periods[party % len(self.periods)]
        if self.law == "constant":
            return mean + link
        name = key(self.seed, Stream.PACE, party, turn)
        first = ((name >> 11) + 0.5) * 2.0**-53
        if self.law == "exponential":
            return -log(first) * mean + link
        normal = sqrt(-2 * log(first)) * cos(2 * pi * key(name) * 2.0**-64)
        return mean * exp(self.spread * normal - self.spread**2 / 2) + link


@dataclass(frozen=True)
class Version:
    """What makes the next version of the model: the ``parties`` that have arrived, ascending; with which
    version each ``began``; at how many virtual ``seconds`` it is there. ``training``: with which versions
    others are still under way. ``legs``: where parties send and fetch apart, by party the versions that it
    fetched before each of its rounds, None where it went on with its own. ``spans``: by party, when it began
    and when it arrived.
    """

    parties: tuple[int, ...]
    began: Mapping[int, int]
    seconds: float
    training: frozenset[int] = frozenset()
    legs: Mapping[int, tuple[int | None, ...]] = field(default_factory=dict)
    spans: Mapping[int, tuple[float, float]] = field(default_factory=dict)


class Pace(ABC):
    """A :class:`Cohort` that knows the time.

    ``adds``: each arrival counts by its share of all weight, and the sum over all parties is a round of
    federated averaging. ``few``: a version is made by some of those who take part. ``from_start``: updates
    count as what a party has added to what it began with, and the less the older that is.
    """

    adds = False
    few = True
    from_start = False
    virtual = True

    def __init__(self) -> None:
        self._versions: list[Version] = []
        self._agreed = torch.empty(0)
        self.hook: StepHook | None = None
        """What the algorithm does in local steps, where parties train before their round comes."""
        self.older: dict[int, Tensor] = {}
        """By number, the versions of the model with which parties under way began; for checkpoints."""

    def version(self, number: int) -> Version:
        """What makes version ``number`` + 1 of version ``number`` (from 0)."""
        while len(self._versions) <= number:
            self._versions.append(self._next(len(self._versions)))
        return self._versions[number]

    @abstractmethod
    def _next(self, number: int) -> Version: ...

    def publish(self, number: int, values: Tensor, taken: Sequence[int] = ()) -> None:
        """Says that ``values`` (n,) are version ``number``, with which parties begin from now on. ``taken``:
        those of all ranks that have made it: they may begin again.
        """
        version = self.version(number)
        needed = {*version.began.values(), *version.training, *chain.from_iterable(version.legs.values())}
        self._agreed = values
        self.older = {one: kept for one, kept in self.older.items() if one in needed}
        if number in version.training:
            self.older[number] = values.clone()

    def fetched(self, party: int, number: int) -> Iterator[Tensor | None]:
        """What a party that now arrives fetched before each of its rounds; None: it went on with its own."""
        for version in self.version(number).legs[party]:
            yield None if version is None else self.older.get(version, self._agreed)

    def start(self, party: int, number: int) -> Tensor | None:
        """What a party hosted here, which now arrives, began with; None: version ``number``."""
        return self.older.get(self.version(number).began[party])

    def state(self) -> State:
        """Return the stale model versions that parties are still training from, named by their numbers."""
        return {str(number): values for number, values in self.older.items()}

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`."""
        self.older = {int(number): values for number, values in state.items()}

    def close(self) -> None:  # noqa: B027 - virtual time holds nothing
        """Ends what is under way here."""

    def __call__(self, round_: int) -> tuple[int, ...]:
        return self.version(round_).parties

    def draws(self, round_: int) -> dict[int, int] | None:
        return None


class Synchronous(Pace):
    """All wait for the slowest of ``cohort``; or for the ``first`` that come, or for ``within`` seconds. Who
    is late then finishes what it is at before it begins again; with ``counts`` that arrives in a later round.
    """

    few = False

    def __init__(
        self,
        cohort: Cohort,
        times: Times,
        first: int | None = None,
        within: float | None = None,
        counts: bool = False,
    ) -> None:
        super().__init__()
        self._cohort, self._times, self._first, self._within = cohort, times, first, within
        self.from_start = self._counts = counts
        self._now, self._turns = 0.0, dict[int, int]()
        self._busy: dict[int, tuple[float, int]] = {}
        """By late party, when it will have finished, and with which version it began."""

    def _next(self, number: int) -> Version:
        """Whom chance favours comes first of those that arrive together, as in real time."""
        cohort = sorted({*self._cohort(number), *(self._busy if self._counts else ())})
        chances = extend_keys(
            np.array(key(self._times.seed, Stream.START, number), np.uint64), np.array(cohort)
        )
        came = []
        for party, chance in zip(cohort, chances.tolist(), strict=True):
            start, arrives, began = self._now, *self._busy.get(party, (self._now, number))
            if not self._counts or began == number:
                start, began = max(arrives, self._now), number
                arrives = start + self._times.of(party, self._turns.get(party, 0))
            came.append((arrives, chance, party, start, began))
        came.sort()
        last = float("inf") if self._within is None else self._now + self._within
        if self._counts:  # somebody is under way: a round without anyone would only wait for the next
            last = max(last, came[0][0])
        in_time = [one for one in came[: self._first] if one[0] <= last]
        everybody = len(in_time) == len(came[: self._first])
        self._now = max(self._now, in_time[-1][0] if everybody else last)
        for arrives, _, party, start, began in came:
            if start < self._now or arrives <= self._now:  # others have not begun
                self._turns[party] = self._turns.get(party, 0) + (began == number)
                self._busy[party] = arrives, began
        began_with = {party: began for _, _, party, _, began in in_time}
        for party in began_with:
            del self._busy[party]
        late = frozenset(began for _, began in self._busy.values()) if self._counts else frozenset[int]()
        spans = {party: (start, arrives) for arrives, _, party, start, _ in in_time}
        return Version(tuple(sorted(began_with)), began_with, self._now, late, spans=spans)

    def draws(self, round_: int) -> dict[int, int] | None:
        return self._cohort.draws(round_)

    def expected(self) -> int:
        return min(self._first or self._cohort.expected(), self._cohort.expected())


_Came = dict[int, tuple[int, tuple[int | None, ...], tuple[float, float]]]
"""By party that has sent: the version that it fetched last, those before each of its rounds, and from when to
when it has trained.
"""


@dataclass(eq=False)
class _Arrivals(Pace):
    """Parties under way, in the order of their arrival. ``parties``: those that have samples. They send after
    ``push`` rounds, and fetch the model before every ``pull``-th.
    """

    parties: Sequence[int]
    times: Times
    push: int = field(default=1, kw_only=True)
    pull: int = field(default=1, kw_only=True)
    _flying: list[tuple[float, int]] = field(default_factory=list, init=False)
    _turns: dict[int, int] = field(default_factory=dict, init=False)
    _fetched: dict[int, int] = field(default_factory=dict, init=False)
    _legs: dict[int, list[int | None]] = field(default_factory=dict, init=False)
    _since: dict[int, float] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        super().__init__()

    def _start(self, party: int, now: float, number: int) -> None:
        """The party begins a round, with version ``number`` where it fetches one."""
        turn = self._turns[party] = self._turns.get(party, -1) + 1
        fetches = turn % self.pull == 0
        if fetches:
            self._fetched[party] = number
        if party not in self._legs:
            self._legs[party], self._since[party] = [], now
        self._legs[party].append(number if fetches else None)
        heappush(self._flying, (now + self.times.of(party, turn), party))

    def _arrival(self, number: int, came: _Came) -> tuple[float, int]:
        """When the next party sends, and which; it is added to ``came``. Until then others go on."""
        while True:
            now, party = heappop(self._flying)
            if len(self._legs[party]) == self.push:
                span = self._since.pop(party), now
                came[party] = self._fetched[party], tuple(self._legs.pop(party)), span
                return now, party
            self._start(party, now, number)

    def _version(self, came: _Came, now: float) -> Version:
        """What these make, who have sent; others are under way."""
        training = {self._fetched[party] for _, party in self._flying}
        if self.push > 1:
            legs = chain.from_iterable(self._legs[party] for _, party in self._flying)
            training.update(version for version in legs if version is not None)
        return Version(
            tuple(sorted(came)),
            {party: began for party, (began, _, _) in came.items()},
            now,
            frozenset(training),
            {party: legs for party, (_, legs, _) in came.items()},
            {party: span for party, (_, _, span) in came.items()},
        )


@dataclass(eq=False)
class Asynchronous(_Arrivals):
    """``under_way`` parties train at once. Who arrives is replaced by another, drawn from all that are free;
    every ``buffer`` arrivals make a version. A party that has arrived begins again with that, not before.
    """

    under_way: int
    buffer: int
    seed: int
    _drawn: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._busy: set[int] = set()
        self._fill(0.0, 0)

    def _fill(self, now: float, number: int) -> None:
        """Draws until someone is free: of a million parties that costs no more than of ten."""
        while len(self._busy) < len(self.parties) and len(self._flying) < self.under_way:
            party = self.parties[key(self.seed, Stream.PACE, self._drawn) * len(self.parties) >> 64]
            self._drawn += 1
            if party not in self._busy:
                self._busy.add(party)
                self._start(party, now, number)

    def _next(self, number: int) -> Version:
        came: _Came = {}
        now = 0.0
        while len(came) < self.buffer:
            now, _ = self._arrival(number, came)
            self._fill(now, number)
        self._busy -= came.keys()
        self._fill(now, number + 1)
        return self._version(came, now)

    def expected(self) -> int:
        return self.buffer


@dataclass(eq=False)
class Bounded(_Arrivals):
    """Stale synchronous parallel: all parties train, and the fastest is at most ``bound`` rounds ahead of the
    slowest. Every arrival makes a version.

    Ho, Cipar, Cui, Lee, Kim, Gibbons, Gibson, Ganger, Xing: More Effective Distributed ML via a Stale
    Synchronous Parallel Parameter Server, NeurIPS 2013.
    """

    bound: int
    adds = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._done = dict.fromkeys(self.parties, 0)
        self._waiting = set(self.parties)
        self._go_on(0.0, 0)

    def _go_on(self, now: float, number: int) -> None:
        slowest = min(self._done.values())
        for party in sorted(self._waiting):
            if self._done[party] - slowest <= self.bound:
                self._waiting.remove(party)
                self._start(party, now, number)

    def _next(self, number: int) -> Version:
        came: _Came = {}
        now, party = self._arrival(number, came)
        self._done[party] += 1
        self._waiting.add(party)
        self._go_on(now, number + 1)
        return self._version(came, now)

    def expected(self) -> int:
        return 1
