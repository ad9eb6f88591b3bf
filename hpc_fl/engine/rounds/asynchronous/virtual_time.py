"""Schedulers in virtual time, where arrival times are simulated and no process sleeps.

The order of arrivals does not depend on what is learned. Every rank therefore computes it independently, and
the parties of a round train in parallel on their ranks. With a buffer of 2::

    party 0   |--v0--|--v1--|--v2--|--v3--|       every second arrival completes a round
    party 1   |--v0--|--v1--|--v2--|--v3--|
    party 2   |------v0------------|--v3-->       arrives with staleness 3
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import chain
from math import inf
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.rng import extend_keys, key
from hpc_fl.engine.rounds.asynchronous.durations import Durations
from hpc_fl.engine.rounds.asynchronous.scheduler import Arrivals, ArrivalScheduler
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.seeding import Stream


class _Job(NamedTuple):
    """One party's training in a synchronous round. Jobs sort by arrival, and at random within ties."""

    arrival: float
    tie_break: int
    party: int
    start: float
    version: int


class VirtualSynchronous(ArrivalScheduler):
    """Synchronous rounds, which wait for the whole cohort, for the first arrivals, or until a deadline.

    A late party finishes its training before it starts again.

    Args:
        cohort: The rule that draws each round's parties.
        durations: The duration of local training.
        first: The number of arrivals that ends a round.
        within: The seconds after which a round ends.
        keep_late: Whether a late update counts in the round in which it arrives. Otherwise it is dropped.
    """

    def __init__(
        self,
        cohort: Cohort,
        durations: Durations,
        first: int | None = None,
        within: float | None = None,
        keep_late: bool = False,
    ) -> None:
        super().__init__()
        self._cohort = cohort
        self._durations = durations
        self._first = first
        self._within = within
        self.from_start = self._keep_late = keep_late
        self._now = 0.0
        self._turns = dict[int, int]()
        """The number of local rounds that each party has begun."""
        self._late: dict[int, tuple[float, int]] = {}
        """The arrival time and start version of each late party."""

    def _next(self, round_: int) -> Arrivals:
        jobs = self._jobs(round_)
        if not jobs:  # Poisson sampling may draw nobody
            return Arrivals({}, self._now)

        # The round ends with the last wanted arrival, or at the deadline if one of them misses it.
        deadline = inf if self._within is None else self._now + self._within
        if self._keep_late:  # a round without any update would only wait for the next one
            deadline = max(deadline, jobs[0].arrival)
        wanted = jobs[: self._first]
        on_time = [job for job in wanted if job.arrival <= deadline]
        self._now = max(self._now, on_time[-1].arrival if len(on_time) == len(wanted) else deadline)

        # Enter every started job as late, and then remove those that came in time. A job that was carried
        # over from an earlier round is no new turn.
        for job in jobs:
            if job.start < self._now or job.arrival <= self._now:  # the others have not started
                self._turns[job.party] = self._turns.get(job.party, 0) + (job.version == round_)
                self._late[job.party] = job.arrival, job.version
        for job in on_time:
            del self._late[job.party]
        return Arrivals(
            {job.party: job.version for job in on_time},
            self._now,
            frozenset(version for _, version in self._late.values() if self._keep_late),
            spans={job.party: (job.start, job.arrival) for job in on_time},
        )

    def _jobs(self, round_: int) -> list[_Job]:
        """Return the jobs of the round's cohort and of the late parties that still count, sorted."""
        parties = sorted({*self._cohort(round_), *(self._late if self._keep_late else ())})
        stream = np.array(key(self._durations.seed, Stream.START, round_), np.uint64)
        tie_breaks = extend_keys(stream, np.array(parties, np.int64)).tolist()
        jobs = []
        for party, tie_break in zip(parties, tie_breaks, strict=True):
            start = self._now
            arrival, version = self._late.get(party, (self._now, round_))
            # Late work that is kept continues as it is. Otherwise a new job starts once the party is free.
            if not self._keep_late or version == round_:
                start = max(arrival, self._now)
                version = round_
                arrival = start + self._durations.of(party, self._turns.get(party, 0))
            jobs.append(_Job(arrival, tie_break, party, start, version))
        return sorted(jobs)

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the weights that the cohort gave the parties in the rounds in which they were drawn."""
        started = self.arrivals(round_).started
        drawn = base.copy()
        for row, party in enumerate(parties):
            drawn[row] = self._cohort.weights(started[party], [party], base[row : row + 1])[0]
        return super().weights(round_, parties, drawn)

    def expected(self) -> int:
        return min(self._first or self._cohort.expected(), self._cohort.expected())


class _Push(NamedTuple):
    """An update that a party has sent: its last pulled version, all its pulls, and its start and end."""

    party: int
    version: int
    pulls: tuple[int | None, ...]
    start: float
    arrival: float


@dataclass(eq=False)
class _EventQueue(ArrivalScheduler):
    """Parties in flight, ordered by arrival time.

    Attributes:
        parties: The parties that have samples.
        durations: The duration of local training.
        push: A party sends an update after this many local rounds.
        pull: A party pulls the global model before every ``pull``-th local round.
    """

    parties: Sequence[int]
    durations: Durations
    push: int = field(default=1, kw_only=True)
    pull: int = field(default=1, kw_only=True)

    def __post_init__(self) -> None:
        super().__init__()
        self._queue: list[tuple[float, int]] = []  # A heap of (end of the local round, party).
        # By party: the number of its current local round, and the version that it pulled last.
        self._turns: dict[int, int] = {}
        self._pulled: dict[int, int] = {}
        # By party, for the update that it has yet to push: the pull before each local round, and its start.
        self._pulls: dict[int, list[int | None]] = {}
        self._since: dict[int, float] = {}

    def _start(self, party: int, now: float, version: int) -> None:
        """Start a party's next local round, from ``version`` if a pull is due."""
        turn = self._turns[party] = self._turns.get(party, -1) + 1
        pulls = turn % self.pull == 0
        if pulls:
            self._pulled[party] = version
        if party not in self._pulls:
            self._pulls[party] = []
            self._since[party] = now
        self._pulls[party].append(version if pulls else None)
        heappush(self._queue, (now + self.durations.of(party, turn), party))

    def _next_push(self, version: int) -> _Push:
        """Advance the time until some party sends an update."""
        while True:
            now, party = heappop(self._queue)
            if len(self._pulls[party]) == self.push:
                pulls = tuple(self._pulls.pop(party))
                return _Push(party, self._pulled[party], pulls, self._since.pop(party), now)
            self._start(party, now, version)

    def _round_of(self, pushes: Sequence[_Push]) -> Arrivals:
        """Return the round that consists of ``pushes``, which are in the order of arrival."""
        in_flight = {self._pulled[party] for _, party in self._queue}
        if self.push > 1:
            pulls = chain.from_iterable(self._pulls[party] for _, party in self._queue)
            in_flight.update(version for version in pulls if version is not None)
        first: dict[int, _Push] = {}
        repeats: dict[int, tuple[int, ...]] = {}
        for push in pushes:
            if first.setdefault(push.party, push) is not push:  # The party has arrived before.
                repeats[push.party] = (*repeats.get(push.party, ()), push.version)
        return Arrivals(
            started={party: push.version for party, push in first.items()},
            seconds=pushes[-1].arrival,
            in_flight=frozenset(in_flight),
            concurrency=len(self._queue),
            pulls={party: push.pulls for party, push in first.items()},
            repeats=repeats,
            spans={push.party: (first[push.party].start, push.arrival) for push in pushes},
        )


@dataclass(eq=False)
class VirtualAsynchronous(_EventQueue):
    """Asynchronous training, in which every ``buffer`` arrivals form a round.

    A party that arrives is replaced by one drawn from the idle parties. It becomes idle itself when its round
    is complete, or at once if the buffer is larger than the number of parties and could not fill otherwise.

    Attributes:
        concurrency: The number of parties that train at the same time.
        buffer: The number of arrivals in a round.
        seed: The seed of the draws.
    """

    concurrency: int
    buffer: int
    seed: int

    def __post_init__(self) -> None:
        super().__post_init__()
        self._busy: set[int] = set()
        self._draws = 0
        self._fill(0.0, 0)

    def _fill(self, now: float, version: int) -> None:
        """Start idle parties. Rejection sampling makes the cost independent of the number of parties."""
        while len(self._busy) < len(self.parties) and len(self._queue) < self.concurrency:
            # Scale a 64-bit random key to an index.
            party = self.parties[key(self.seed, Stream.PACE, self._draws) * len(self.parties) >> 64]
            self._draws += 1
            if party not in self._busy:
                self._busy.add(party)
                self._start(party, now, version)

    def _next(self, round_: int) -> Arrivals:
        pushes: list[_Push] = []
        while len(pushes) < self.buffer:
            push = self._next_push(round_)
            pushes.append(push)
            if self.buffer > len(self.parties) and len(pushes) < self.buffer:
                self._busy.remove(push.party)
            self._fill(push.arrival, round_)
        # The parties that have waited for the round's end become idle, and may start from the new version.
        done = pushes if self.buffer <= len(self.parties) else pushes[-1:]
        self._busy -= {push.party for push in done}
        self._fill(pushes[-1].arrival, round_ + 1)
        return self._round_of(pushes)

    def expected(self) -> int:
        return min(self.buffer, len(self.parties))


@dataclass(eq=False)
class VirtualSSP(_EventQueue):
    """Stale synchronous parallel training, in which every arrival forms a round.

    Ho, Cipar, Cui, Lee, Kim, Gibbons, Gibson, Ganger, Xing: More Effective Distributed ML via a Stale
    Synchronous Parallel Parameter Server, NeurIPS 2013.

    Attributes:
        bound: The number of updates by which a party may lead the slowest one when it starts.
    """

    bound: int
    additive = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._updates = dict.fromkeys(self.parties, 0)
        self._waiting = set(self.parties)
        self._release(0.0, 0)

    def _release(self, now: float, version: int) -> None:
        """Start the waiting parties that are within the bound."""
        slowest = min(self._updates.values())
        for party in sorted(self._waiting):
            if self._updates[party] - slowest <= self.bound:
                self._waiting.remove(party)
                self._start(party, now, version)

    def _next(self, round_: int) -> Arrivals:
        push = self._next_push(round_)
        self._updates[push.party] += 1
        self._waiting.add(push.party)
        self._release(push.arrival, round_ + 1)
        return self._round_of([push])

    def expected(self) -> int:
        return 1
