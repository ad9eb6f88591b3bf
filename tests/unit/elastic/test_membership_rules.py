"""The coordinator's decisions, on a simulated clock."""

from dataclasses import replace
from itertools import combinations, count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpc_fl.comm.membership_protocol import Contact, Rules, Status
from hpc_fl.elastic.membership.group import Group, Peer
from hpc_fl.elastic.membership.quorum import has_quorum, largest_partition

RULES = Rules(silence=2, wait=30, round_timeout=100)


class Cluster:
    """Workers that do as the coordinator says, and commit in every tick in which all their links work."""

    def __init__(self, ranks, spares=0, rules=RULES):
        self.said = []
        self.now = 0.0
        self.beats = count(1)
        self.ids = count()
        self.group = Group(ranks, rules, self.said.append)
        self.frozen = set()
        self.hung = set()
        self.cut = set()
        self.problem = ""
        self.slow = False
        for slot in range(ranks + spares):
            self.add(slot, spare=slot >= ranks)
        self.run(1)

    def add(self, slot=None, *, spare=False):
        id_ = next(self.ids)
        self.group.peers[id_] = Peer(Contact(id_, f"w{id_}", "", "", 0), slot, spare, heard=self.now)

    def kill(self, *ids):
        for id_ in ids:
            del self.group.peers[id_]

    @property
    def members(self):
        now = self.group.announcement
        return None if now.broken else [member.id for member in now.members]

    def run(self, seconds):
        for _ in range(int(seconds * 4)):
            self.now += 0.25
            for id_ in self.group.peers.keys() - self.frozen:
                self.group.hear(id_, self._status(id_), self.now)
            if self.group.end is None:
                self.group.decide(self.now)
            while self.group.refused:
                self.kill(self.group.refused.popitem()[0])
        return self.members

    def _status(self, id_):
        peers = self.group.peers
        members = self.members or []
        generation = self.group.announcement.generation
        unheard = [other for other in peers if other in self.frozen or frozenset((id_, other)) in self.cut]
        status = replace(peers[id_].status, beat=next(self.beats), known=max(peers), unheard=unheard)
        if id_ in self.hung:
            return replace(status, waiting=False)
        if id_ not in members or self.problem or any(frozenset((id_, one)) in self.cut for one in members):
            return replace(status, waiting=True, left=generation, problem=self.problem)
        status = replace(status, waiting=False, left=generation - 1, problem="")
        stuck = not peers.keys() >= set(members) or (self.frozen | self.hung) & set(members)
        return (
            status if stuck else replace(status, committed=generation, rounds=status.rounds + (not self.slow))
        )


def between(one, other):
    return {frozenset((a, b)) for a in one for b in other}


def test_survivors_keep_their_order_and_a_spare_fills_the_vacancy():
    cluster = Cluster(3, spares=2)
    assert cluster.members == [0, 1, 2]
    cluster.kill(0)
    assert cluster.run(1) == [1, 2, 3]
    assert cluster.said == ["w0 has exited, w3 joins; continuing with 3 ranks"]
    assert not cluster.group.announcement.joining


def test_a_frozen_worker_is_dropped_after_the_silence_and_may_return_last():
    cluster = Cluster(3)
    cluster.frozen.add(0)
    assert cluster.run(1.75) == [0, 1, 2]
    assert cluster.run(1) == [1, 2]
    assert [peer.slot for peer in cluster.group.unresponsive()] == [0]
    cluster.frozen.clear()
    cluster.run(1)
    assert cluster.group.announcement.joining
    cluster.kill(2)
    assert cluster.run(1) == [1, 0]


def test_a_hung_worker_is_dropped_after_the_round_timeout():
    cluster = Cluster(3)
    cluster.hung.add(1)
    assert cluster.run(99) == [0, 1, 2]
    assert cluster.run(5) == [0, 2]
    assert "w1 hangs" in cluster.said[0]


def test_rounds_that_always_exceed_the_timeout_end_the_run_with_advice():
    cluster = Cluster(2)
    cluster.slow = True
    cluster.run(310)
    assert cluster.group.end[0] == 1
    assert "elastic.round_timeout=100 s. Raise it" in cluster.group.end[1]


def test_a_cut_link_drops_one_end_which_stays_out_until_the_link_works():
    cluster = Cluster(4)
    cluster.cut = between([0], [2])
    assert cluster.run(1) in ([0, 1, 3], [1, 2, 3])
    generation = cluster.group.announcement.generation
    cluster.run(10)
    assert (cluster.group.announcement.generation, cluster.group.announcement.joining) == (generation, False)
    cluster.cut.clear()
    cluster.run(1)
    assert cluster.group.announcement.joining


def test_the_larger_side_of_a_partition_continues():
    cluster = Cluster(5)
    cluster.cut = between([0, 1], [2, 3, 4])
    assert cluster.run(1) == [2, 3, 4]


def test_of_two_halves_the_one_that_reaches_the_store_first_continues():
    cluster = Cluster(4)
    cluster.cut = between([0, 1], [2, 3])
    cluster.frozen = {0, 1}
    cluster.run(0.5)
    cluster.frozen.clear()
    assert cluster.run(1) == [2, 3]


def test_a_minority_waits_and_then_ends_the_run_resumably():
    cluster = Cluster(5)
    cluster.frozen = {0, 1, 2}
    cluster.add()
    assert cluster.run(30) is None
    assert cluster.group.end is None
    assert "only 2 of 5 workers are left" in cluster.said[0]
    assert "30 s" in cluster.said[0]
    cluster.run(5)
    assert cluster.group.end[0] == 75


def test_a_minority_continues_when_the_others_return_in_time():
    cluster = Cluster(5)
    cluster.frozen = {0, 1, 2}
    cluster.run(20)
    cluster.frozen = {0}
    assert cluster.run(1) == [1, 2, 3, 4]


def test_newcomers_make_up_for_min_ranks():
    cluster = Cluster(2, rules=replace(RULES, min_ranks=2))
    cluster.kill(1)
    assert cluster.run(10) is None
    cluster.add()
    assert cluster.run(1) == [0, 2]


def test_workers_that_cannot_connect_end_the_run_with_the_reason():
    cluster = Cluster(2)
    cluster.problem = "the port is closed"
    cluster.run(5)
    assert cluster.group.end == (1, "in 3 attempts, the port is closed")


def test_a_start_without_most_founders_fails_with_advice():
    group = Group(3, RULES, print)
    group.peers[0] = Peer(Contact(0, "w0", "", "", 0), 0)
    for now in (1, 32):
        assert group.end is None
        group.hear(0, Status(now, waiting=True), now)
        group.decide(now)
    assert group.end[0] == 1
    assert "only 1 of 3 workers have started" in group.end[1]


@pytest.mark.parametrize("size", range(1, 7))
def test_two_disjoint_sides_never_both_get_a_generation(size):
    workers = set(range(size))
    for first in (set(side) for length in range(1, size + 1) for side in combinations(workers, length)):
        assert has_quorum(first, workers, workers) == (2 * len(first) >= size)
        assert not has_quorum(workers - first, workers, first)


@given(st.sets(st.frozensets(st.integers(0, 5), min_size=2, max_size=2)), st.permutations(range(6)))
def test_the_chosen_side_has_no_cut_link_and_cannot_grow(cut, arrived):
    side = largest_partition(arrived, lambda one, other: frozenset((one, other)) not in cut)
    assert not any(link <= side for link in cut)
    assert all(any(link <= side | {other} for link in cut) for other in set(arrived) - side)


def test_a_worker_without_heartbeats_stays_while_it_answers_pings():
    cluster = Cluster(3)
    cluster.frozen.add(0)
    for _ in range(10):
        cluster.group.peers[0].answered = cluster.now
        assert cluster.run(1) == [0, 1, 2]
    assert cluster.run(3) == [1, 2]


def test_regrouping_without_a_round_ends_the_run_and_names_the_silence():
    cluster = Cluster(2)
    cluster.slow = True
    for turn in range(30):
        cluster.frozen = {turn % 2}
        cluster.run(3)
    assert "10 times without finishing a round" in cluster.group.end[1]
    assert "elastic.silence=2" in cluster.group.end[1]


def test_workers_may_exit_one_after_the_other_within_a_round():
    cluster = Cluster(30)
    for id_ in range(12):
        cluster.slow = True
        cluster.kill(id_)
        cluster.run(1)
    assert (cluster.members, cluster.group.end) == (list(range(12, 30)), None)


@pytest.mark.parametrize("cut", [1, 100])
def test_choosing_a_side_looks_at_each_link_once(cut):
    asked = count()
    side = largest_partition(range(256), lambda one, other: next(asked) >= 0 and (one < cut) == (other < cut))
    assert side == set(range(cut, 256))
    assert next(asked) <= 256**2


def test_an_exception_that_leaves_too_few_workers_fails_the_job_at_once():
    cluster = Cluster(2, rules=replace(RULES, min_ranks=2))
    cluster.kill(0)
    cluster.group.failed.add(0)
    cluster.run(1)
    assert cluster.group.end[0] == 1


@pytest.mark.parametrize("loss", ["preempted", "lost with its node"])
def test_an_exception_that_the_run_has_survived_does_not_fail_a_later_shortage(loss):
    cluster = Cluster(3, rules=replace(RULES, min_ranks=2))
    cluster.kill(0)
    cluster.group.failed.add(0)
    assert cluster.run(2) == [1, 2]
    if loss == "preempted":
        cluster.kill(2)
    else:
        cluster.frozen.add(2)
        cluster.group.failed.add(2)
    cluster.run(10)
    assert cluster.group.end is None
    cluster.run(30)
    assert cluster.group.end[0] == 75
