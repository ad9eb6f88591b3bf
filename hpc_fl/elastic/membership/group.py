"""The coordinator's decisions about the group, as a state machine that does no input or output.

::

    starting --all initial workers wait--> running --a worker or link is lost, or newcomers enter--> broken
                                              ^------------- a quorum of the survivors waits -----------+

A generation is one fixed group of workers, and the initial workers are those that were started for the first.
A partition is a set of workers that all answer each other's pings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from math import inf
from typing import Final, NamedTuple

from hpc_fl.comm.membership_protocol import Announcement, Contact, Rules, Status
from hpc_fl.elastic.membership.quorum import extend, has_quorum, largest_partition
from hpc_fl.errors import EXIT_FAILURE, EXIT_RESUME, listed

_MOST_FAILED_ATTEMPTS: Final = 3
"""The run fails when this many generations in a row have failed to connect, or to end a round in time."""
_MOST_REGROUPINGS: Final = 10
"""The run fails when it regroups so often without a new round, although no worker exits or is added."""


class RunEnd(NamedTuple):
    """How an elastic run ends: its exit code, and the reason for the user."""

    code: int
    reason: str


@dataclass(eq=False)
class Peer:
    """An admitted worker, as the coordinator sees it.

    Attributes:
        slot: The number that the launcher gave it, if any.
        spare: Whether it enters only to replace a lost worker.
        status: Its last heartbeat.
        heard: The time at which that heartbeat was first read.
        answered: The time at which it last answered a ping, as a busy worker does without a heartbeat.
        arrived: The time at which it began to wait for a generation.
    """

    contact: Contact
    slot: int | None = None
    spare: bool = False
    status: Status = field(default_factory=Status)
    heard: float = 0.0
    arrived: float = inf
    answered: float = -inf


class Group:
    """Decides on the generations of a run. Times are seconds on the coordinator's clock, from 0.

    Args:
        ranks: The number of initial workers, and the size at which spares keep the group.
        rules: The limits of the run.
        say: Receives a line about each change.
        spares: The number of spares that start with the initial workers.

    Attributes:
        peers: The admitted workers that have not exited, by id.
        announcement: The newest generation and its state.
        end: The exit code and the reason, if the run cannot continue.
        lost_at_start: The slots whose processes were lost before the first generation.
        failed: The slots that have exited with the code of an uncaught exception since the last round.
        refused: Workers to be sent away, with the reason for each. The caller removes the entries.
    """

    def __init__(self, ranks: int, rules: Rules, say: Callable[[str], None], spares: int = 0) -> None:
        self.peers: dict[int, Peer] = {}
        self.announcement = Announcement()
        self.end: RunEnd | None = None
        self.lost_at_start: set[int] = set()
        self.refused: dict[int, str] = {}
        self.failed: set[int] = set()
        self._ranks = ranks
        self._rules = rules
        self._say = say
        self._spares = spares
        self._now = 0.0
        self._progress = 0.0  # the time of the last commit or announcement
        self._first_contact = inf
        self._short_since: float | None = None  # the time since which there have been too few workers
        self._committed: Sequence[Contact] = ()
        """The workers of the last generation that committed."""
        self._member_slots: set[int | None] = set()
        self._failed_attempts = 0
        self._regroupings = 0

    @property
    def starters(self) -> int:
        """The number of initial workers and spares that were not lost before the first generation."""
        launched = self._ranks + self._spares
        return launched - sum(slot < launched for slot in self.lost_at_start)

    def hear(self, id_: int, status: Status, now: float) -> None:
        """Take note of a worker's heartbeat."""
        peer = self.peers[id_]
        current = self.announcement
        if status.beat != peer.status.beat:
            peer.heard = now

        advanced = status.rounds != peer.status.rounds
        has_new_commit = advanced or peer.status.committed != status.committed
        if status.committed == current.generation > 0 and has_new_commit:
            self._committed = current.members
            self._progress = now
            if advanced:
                self._failed_attempts = 0
                self._regroupings = 0
                self.failed &= self._member_slots  # A heartbeat may arrive after a later exit.

        peer.arrived = min(peer.arrived, now) if status.waiting else inf
        peer.status = status

    def decide(self, now: float) -> None:
        """Advance the state machine, after the heartbeats up to ``now`` have been heard."""
        self._now = now
        if not self.announcement.generation:
            self._first_contact = min(self._first_contact, now)
            self._form_first_generation()
            return
        if not self.announcement.broken:
            self._watch()
        if self.announcement.broken and self.end is None:
            self._regroup()

    def unresponsive(self) -> list[Peer]:
        """Return the workers that are silent, or neither train in the current generation nor wait for one."""
        training = set() if self.announcement.broken else set(self.announcement.members)
        return [
            peer
            for id_, peer in self.peers.items()
            if self._is_lost(id_) or not (peer.status.waiting or peer.contact in training)
        ]

    def _form_first_generation(self) -> None:
        """Form the first generation once all initial workers wait. After ``wait``, half are enough."""
        # Until the time is up, wait for all living initial workers to be ready and to hear each other.
        slots = {peer.slot: id_ for id_, peer in self.peers.items() if self._is_ready(id_)}
        ready = [slots[slot] for slot in range(self._ranks) if slot in slots]
        wanted = len(set(range(self._ranks)) - self.lost_at_start)
        may_wait = self._now - self._first_contact < self._rules.wait
        if may_wait and len(ready) < wanted:
            return
        partition = self._largest_partition(ready)
        if may_wait and len(partition) < wanted:
            return
        members = self._with_newcomers([id_ for id_ in ready if id_ in partition])
        if may_wait and len(members) < min(self._ranks, self.starters):
            return  # The spare of a lost initial worker is still starting.

        if 2 * len(members) >= self._ranks and len(members) >= self._rules.min_ranks:
            # Rank 0 checks a resumed run against its folder, which a replaced host lacks.
            self._announce(sorted(members, key=lambda id_: -self.peers[id_].status.saved))
            self._committed = self.announcement.members
        elif not may_wait or 2 * len(members) < self._ranks:
            advice = "Check that every host can start hpc-fl and reach the launcher, or raise elastic.wait."
            if len(partition) < len(ready):
                advice = "The hosts must reach each other over UDP and TCP. Check comm.interface."
            self.end = RunEnd(
                EXIT_FAILURE, f"only {len(partition)} of {self._ranks} workers have started. {advice}"
            )

    def _watch(self) -> None:
        """End the running generation if it has lost a worker, and otherwise announce any newcomers."""
        current = self.announcement
        ids = [member.id for member in current.members]
        broken = any(self._is_lost(id_) or self.peers[id_].status.left >= current.generation for id_ in ids)
        if not broken and self._now - self._progress > self._rules.round_timeout:
            broken = True
            self._count_failed_attempt(
                f"no round has ended within elastic.round_timeout={self._rules.round_timeout:g} s. Raise it."
            )
        joining = not broken and len(self._with_newcomers(ids)) > len(ids)
        spares = current.spares if broken else self._count_spares(ids)
        self.announcement = replace(current, broken=broken, joining=joining, spares=spares)

    def _count_spares(self, ids: Sequence[int]) -> int:
        """Return the number of other workers that wait, and could join ``ids``."""
        others = sorted(self.peers.keys() - ids)
        waiting = (id_ for id_ in others if self.peers[id_].status.waiting and not self._is_lost(id_))
        return len(extend(ids, waiting, self._linked)) - len(ids)

    def _regroup(self) -> None:
        """Form the next generation once every worker of the last one waits or is lost."""
        previous = [member.id for member in self.announcement.members]
        # A worker that hangs neither waits nor is lost. Once it is overdue, the others regroup without it.
        overdue = self._now - self._progress > self._rules.round_timeout + self._rules.silence
        if not overdue and not all(self._is_ready(id_) or self._is_lost(id_) for id_ in previous):
            return

        # The candidates are the ready workers of the last generation, and of the last one that committed.
        committed = [member.id for member in self._committed]
        candidates = [id_ for id_ in dict.fromkeys(committed + previous) if self._is_ready(id_)]
        partition = self._largest_partition(sorted(candidates, key=lambda id_: self.peers[id_].arrived))
        if partition.issuperset(previous) and self._could_not_connect(previous, committed):
            return

        survivors = [id_ for id_ in dict.fromkeys(previous + committed) if id_ in partition]
        members = self._with_newcomers(survivors)
        if has_quorum(partition, committed, previous) and len(members) >= self._rules.min_ranks:
            self._report(members)
            self._count_regrouping(previous, members)
            self._announce(members)
        else:
            self._wait_for_workers(len(partition.intersection(committed)), len(members))

    def _count_regrouping(self, previous: Sequence[int], members: Sequence[int]) -> None:
        """End a run whose workers keep being lost and coming back. Exits and additions end by themselves."""
        none_has_exited = self.peers.keys() >= set(previous)
        has_grown = set(members) > set(previous)
        if none_has_exited and not has_grown:
            self._regroupings += 1
        if self._regroupings >= _MOST_REGROUPINGS:
            self.end = RunEnd(
                EXIT_FAILURE,
                f"the workers have regrouped {_MOST_REGROUPINGS} times without finishing a round, although "
                "none has exited. Check the network and the hosts' load, or raise "
                f"elastic.silence={self._rules.silence:g}.",
            )

    def _could_not_connect(self, previous: Sequence[int], committed: Sequence[int]) -> bool:
        """Handle a generation whose workers all live but could not connect. Return True to decide again."""
        problem = next(filter(None, (self.peers[id_].status.problem for id_ in previous)), "")
        newcomers = sorted(set(previous).difference(committed))
        if problem and newcomers:  # The others have connected before, so the newcomers are blamed.
            self.refused |= dict.fromkeys(newcomers, problem)
        elif problem:
            self._count_failed_attempt(problem)
        return bool(self.refused) or self.end is not None

    def _count_failed_attempt(self, problem: str) -> None:
        """Count a failed generation, and end the run after too many in a row."""
        self._failed_attempts += 1
        if self._failed_attempts >= _MOST_FAILED_ATTEMPTS:
            self.end = RunEnd(EXIT_FAILURE, f"in {_MOST_FAILED_ATTEMPTS} attempts, {problem}")

    def _wait_for_workers(self, survivors: int, available: int) -> None:
        """Say once that workers are lacking, and end the run if no more can come or the wait is over.

        ``survivors`` counts the usable workers of the last committed generation, and ``available`` all that
        could form the next one.
        """
        rules = self._rules
        size = len(self._committed)
        lack = f"only {survivors} of {size} workers are left, and training needs half of them"
        if 2 * survivors >= size and available < rules.min_ranks:
            lack = f"only {available} workers are left, and elastic.min_ranks is {rules.min_ranks}"
        if self._short_since is None and self.peers:
            self._short_since = self._now
            self._say(f"{lack}; waiting up to {rules.wait:g} s for more (elastic.wait)")

        if stop := self.announcement.stop:
            self.end = RunEnd(EXIT_RESUME, f"{lack}; stopped by {stop}")
        elif not self.peers or (self.failed and all(peer.spare for peer in self.peers.values())):
            self.end = RunEnd(EXIT_FAILURE, "all workers have exited")
        elif self._has_failed_for_good():
            self.end = RunEnd(EXIT_FAILURE, f"{lack}, because a worker has failed with an error")
        elif self._now - (self._short_since or self._now) > rules.wait:
            self.end = RunEnd(EXIT_RESUME, f"{lack}; no others have come within {rules.wait:g} s")

    def _has_failed_for_good(self) -> bool:
        """Return whether an exception has ended a worker, and no connected worker may still replace it."""
        # srun may also exit with 1 for a lost node, but then the worker's connection stays open.
        raised = self.failed - {peer.slot for peer in self.peers.values()}
        return bool(raised) and all(self._is_ready(id_) or self._is_lost(id_) for id_ in self.peers)

    def _with_newcomers(self, ids: Sequence[int]) -> list[int]:
        """Return ``ids`` with the waiting workers that reach all of them. Spares only fill vacancies."""
        ready = [id_ for id_ in sorted(self.peers.keys() - ids) if self._is_ready(id_)]
        members = extend(ids, (id_ for id_ in ready if not self.peers[id_].spare), self._linked)
        # A worker that is handing over still takes part, but its place counts as a vacancy.
        wanted = max(self._ranks, len(members)) + sum(self.peers[id_].status.handing_over for id_ in ids)
        return extend(members, ready, self._linked)[:wanted]

    def _announce(self, ids: Sequence[int]) -> None:
        spares = self._count_spares(ids)
        for id_ in ids:
            self.peers[id_].spare = False
        members = [self.peers[id_].contact for id_ in ids]
        number = self.announcement.generation + 1
        self.announcement = Announcement(
            number, members, broken=False, stop=self.announcement.stop, spares=spares
        )
        self._member_slots = {self.peers[id_].slot for id_ in ids}
        self._progress = self._now
        self._short_since = None

    def _report(self, ids: Sequence[int]) -> None:
        before = {member.id: member for member in self.announcement.members}
        after = set(ids)
        changes = []
        for id_, member in before.items():
            if id_ not in after:
                changes.append(f"{member.name} {self._why_absent(id_)}")
        changes += [f"{self.peers[id_].contact.name} joins" for id_ in ids if id_ not in before]
        if changes:
            self._say(f"{listed(changes)}; continuing with {len(ids)} ranks")

    def _why_absent(self, id_: int) -> str:
        if id_ not in self.peers:
            return "has exited"
        if self._is_lost(id_):
            return f"has been silent for {self._rules.silence:g} s"
        return "cannot reach all other workers" if self._is_ready(id_) else "hangs"

    def _is_lost(self, id_: int) -> bool:
        peer = self.peers.get(id_)
        return peer is None or self._now - max(peer.heard, peer.answered) > self._rules.silence

    def _is_ready(self, id_: int) -> bool:
        """Return whether a worker waits for the next generation and has been heard lately."""
        peer = self.peers.get(id_)
        if peer is None or not peer.status.waiting or self._now - peer.heard > self._rules.silence / 2:
            return False
        return peer.status.left >= self.announcement.generation

    def _largest_partition(self, ids: Sequence[int]) -> set[int]:
        """Return :func:`largest_partition`, in which only the workers with a cut link need to be compared."""
        cut: defaultdict[int, set[int]] = defaultdict(set)
        among = set(ids)
        newest = max(ids, default=0)
        for worker in ids:
            status = self.peers[worker].status
            # Ids count up, so the worker has not yet pinged those above the highest that it knows.
            not_yet_pinged = range(status.known + 1, newest + 1)
            unheard = among.intersection(chain(status.unheard, not_yet_pinged)) - {worker}
            for other in unheard:
                cut[worker].add(other)
                cut[other].add(worker)
        affected = [id_ for id_ in ids if id_ in cut]
        return among.difference(affected) | largest_partition(
            affected, lambda worker, other: other not in cut[worker]
        )

    def _linked(self, worker: int, other: int) -> bool:
        return self._hears(worker, other) and self._hears(other, worker)

    def _hears(self, worker: int, other: int) -> bool:
        status = self.peers[worker].status
        return other <= status.known and other not in status.unheard
