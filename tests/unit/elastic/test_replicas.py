"""The placement of replicas, the choice of a commit, and the files that a lost rank 0 leaves behind."""

import json
from collections import Counter

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from hpc_fl.checkpoint import Snapshot, layout, lock
from hpc_fl.comm.tensor_messages import TensorMessage, exchange_tensors
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core import lock_file
from hpc_fl.core.telemetry.jsonl import JsonlSink, read_jsonl
from hpc_fl.elastic.commit import Commit, Content, Part, buddies, choose
from hpc_fl.elastic.membership.base import Generation
from hpc_fl.elastic.replicas import Replicas
from hpc_fl.elastic.rescue import read_rescues, write_rescue
from hpc_fl.errors import ConfigError


@given(st.lists(st.sampled_from("abcd"), min_size=1, max_size=9), st.integers(1, 3))
def test_replicas_are_on_as_many_other_hosts_as_possible(hosts, replicas):
    for rank, chosen in enumerate(buddies(hosts, replicas)):
        assert len(set(chosen) - {rank}) == len(chosen) == min(replicas, len(hosts) - 1)
        assert len({hosts[one] for one in (rank, *chosen)}) == min(len(chosen) + 1, len(set(hosts)))


@pytest.mark.parametrize("hosts", ["aaaa", "abcde", "aabb", "aaabbbccc"])
def test_equal_hosts_keep_equally_many_replicas(hosts):
    assert set(Counter(buddy for chosen in buddies(hosts, 1) for buddy in chosen).values()) == {1}


def held(round_, rank, *, committed, content=Content.REPLICATED):
    """Return the summary of rank's copy in a group of three, with the replica of the rank before it."""
    parts = {rank: Part({}, content, original=True), (rank - 1) % 3: Part({}, content, original=False)}
    contents = [content] * 3 if committed else None
    return Commit(str(round_), (1, 0, round_), "abc", {}, {}, parts, contents).summary()


def test_a_round_that_all_survivors_have_prepared_is_rolled_forward():
    survivors = [[held(4, rank, committed=True), held(5, rank, committed=False)] for rank in (0, 1)]
    choice, _ = choose(survivors, whole=True)
    assert (choice.round, choice.sources) == (5, {0: 0, 1: 1, 2: 0})


def test_a_round_that_was_rolled_forward_counts_as_committed_in_the_next_recovery():
    def program(transport):
        replicas = Replicas()
        rank = transport.rank
        parts = {of: Part({}, Content.NOTHING, original=of == rank) for of in (rank, (rank - 1) % 3)}
        replicas.held = [Commit("prepared", (1, 0, 5), "abc", {}, {"params": torch.ones(1)}, parts)]
        replicas.fetch(transport, replicas.locate(transport), ())
        return replicas.locate(transport.split(rank)).choice.round

    assert run_ranks(2, program) == [5, 5]


def test_a_round_with_a_part_that_nobody_has_prepared_is_not_used():
    choice, _ = choose(
        [[held(4, 0, committed=True), held(5, 0, committed=False)], [held(4, 1, committed=True)]], whole=True
    )
    assert choice.round == 4


@pytest.mark.parametrize("session", ["same", "next"])
def test_a_round_that_a_survivor_has_not_prepared_is_not_used_although_its_replica_is_there(session):
    before = [
        held(4, rank, committed=True, content=Content.DROPPABLE) | {"id": "same-4"} for rank in range(3)
    ]
    after = [
        held(5, rank, committed=False, content=Content.DROPPABLE) | {"id": f"{session}-5"} for rank in (0, 1)
    ]
    choice, _ = choose([[before[0], after[0]], [before[1], after[1]], [before[2]]], "abc", whole=True)
    assert (choice.round, choice.dropped) == (4, [])


def test_a_stale_commit_never_replaces_a_newer_one_that_is_lost():
    stale = [[held(2, rank, committed=True)] for rank in range(3)]
    assert choose([[held(9, 0, committed=True)], *stale], whole=True) == (None, 9)


def test_droppable_state_is_named_and_not_needed():
    choice, _ = choose([[held(3, 1, committed=True, content=Content.DROPPABLE)]], whole=True)
    assert (choice.round, choice.dropped) == (3, ["a", "c"])


def test_tensors_of_every_size_and_dtype_arrive_bitwise():
    tensors = {
        "empty": torch.empty(0, 3),
        "scalar": torch.tensor(7, dtype=torch.uint8),
        "after an odd number of bytes": torch.randn(3, 5, dtype=torch.float64),
        "large": torch.randn(70_001).bfloat16(),
        "mask": torch.rand(9) < 0.5,
    }

    def program(transport):
        other = 1 - transport.rank
        return exchange_tensors(transport, {other: TensorMessage(tensors, ["note"])}, [other])[0][other]

    for message in run_ranks(2, program):
        assert message.note == ["note"]
        torch.testing.assert_close(message.tensors, tensors, rtol=0, atol=0)


def test_a_replica_follows_state_that_changes_in_place_appears_and_vanishes():
    def program(transport):
        replicas = Replicas()
        rank = transport.rank
        replicas.locate(transport, Generation(1, transport, "ab", "xy"))
        state = {"changed": torch.zeros(3), "same": torch.ones(2), "gone": torch.ones(1)}
        replicas.commit(transport, Snapshot(1, {"params": torch.zeros(2)}, {rank: state}))
        state["changed"].numpy()[1] = rank + 5  # as a kernel would, without torch's knowledge
        state["new"] = state.pop("gone") * 2
        replicas.commit(transport, Snapshot(2, {"params": torch.ones(2)}, {rank: state}))
        expected = {name: tensor.clone() for name, tensor in state.items()}
        for tensor in state.values():
            tensor.fill_(-1)  # The next round begins.
        alone = transport.split(rank)
        return expected, replicas.fetch(alone, replicas.locate(alone), [0, 1])

    results = run_ranks(2, program)
    for _, snapshot in results:
        assert snapshot.round == 2
        torch.testing.assert_close(snapshot.parties, {rank: results[rank][0] for rank in range(2)})


def test_only_a_later_generation_of_the_same_run_takes_over_the_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_file, "BEAT", 0.02)
    with lock.locked(tmp_path, ("run", 2)):
        for job in [("run", 1), ("other", 3)]:
            with pytest.raises(ConfigError, match="in use by another job"), lock.locked(tmp_path, job):
                pass
        monkeypatch.setattr(lock_file, "SILENCE", 1e9)
        with lock.locked(tmp_path, ("run", 3)):
            assert json.loads((tmp_path / lock.LOCK).read_text())["run"] == ["run", 3]


def test_a_suspended_writer_does_not_remove_its_successors_checkpoints(tmp_path):
    for round_ in (1, 2, 5):
        (tmp_path / layout.folder_name(round_)).mkdir()
    assert layout.prune(tmp_path, 2, 1, among={1, 2}) == []
    assert layout.rounds(tmp_path) == [2, 5]


@pytest.mark.parametrize("recovering", [False, True])
def test_a_suspended_writer_does_not_add_to_its_successors_records(tmp_path, recovering):
    path = tmp_path / "metrics.jsonl"
    lines = [{"round": 1}, {"round": 2}, {"note": 1}, {"round": 3}]
    path.write_text("".join(json.dumps(line) + "\n" for line in lines) + '{"rou')
    with path.open("a") as suspended:
        JsonlSink(path, 2, recovering=recovering).close()
        suspended.write('nd": 4}\n')
    assert read_jsonl(path) == lines[:3]


def test_a_lock_outlasts_a_fault_and_only_its_own_or_a_later_generation_releases_it(tmp_path):
    with pytest.raises(KeyError), lock.locked(tmp_path, ("run", 2)):
        raise KeyError
    for job, stays in [(("other", 2), True), (("run", 1), True), (("run", 2), False)]:
        lock.release(tmp_path, job)
        assert (tmp_path / lock.LOCK).exists() == stays


def test_a_round_that_is_only_prepared_is_rescued_too(tmp_path):
    prepared = Commit("a-5", (1, 0, 5), ["w0"], {}, {"params": torch.ones(2)})
    assert write_rescue(tmp_path, "w0", [prepared]) is None
    assert [commit.round for commit in read_rescues(tmp_path, 4, print)] == [5]


def test_rescue_files_of_format_4_are_read(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("hpc_fl.elastic.rescue.FORMAT", 4)
        write_rescue(tmp_path, "w0", [Commit("a-5", (1, 0, 5), ["w0"], {}, {"params": torch.ones(2)})])
    assert [commit.round for commit in read_rescues(tmp_path, 4, pytest.fail)] == [5]
