"""Lazily loaded parties give the same results, and checkpoints store their ids compactly."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from laws.training_laws import params_of, run

from hpc_fl.checkpoint import CheckpointStore, Snapshot
from hpc_fl.checkpoint.layout import progressions
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.data import PartyStore, partition, synthetic
from hpc_fl.engine.parties import stores as assembled
from hpc_fl.errors import CheckpointError

SOME: dict[str, Any] = {
    "parties": 60,
    "cohort": {"name": "uniform", "size": 2},
    "partition": {"name": "sample", "size": 7},
    "rounds": 4,
    "checkpoint": {"every": 2},
}


@given(st.sets(st.integers(0, 60)))
def test_party_ids_survive_encoding_as_arithmetic_progressions(numbers: set[int]) -> None:
    found = progressions(np.array(sorted(numbers), np.int64))
    assert [number for progression in found for number in range(*progression)] == sorted(numbers)


def test_a_million_evenly_spaced_ids_encode_as_one_progression() -> None:
    assert len(progressions(np.arange(3, 4_000_000, 4))) <= 2


def test_an_unread_store_gives_the_rows_of_a_loaded_one() -> None:
    source = synthetic(samples=50, shape=[3], classes=2, test_samples=1).train
    made = partition.sample(source, 9, rng=np.random.default_rng(0), size=4)
    hosted = range(1, 9, 2)
    loaded, unread = (make(source, made, hosted) for make in (PartyStore.load, PartyStore.unread))
    assert (loaded.whole, unread.whole) == (True, False)
    assert unread.x.shape == (0, 3)
    assert unread.of([5, 1]).party_ids == (5, 1)
    for party in hosted:
        assert unread.samples(party) == loaded.samples(party) == 4
        for one, other in zip(loaded[party], unread[party], strict=True):
            assert torch.equal(one, other)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_a_run_is_the_same_whether_rows_are_kept_or_read(
    executor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = {"executor": executor, "batch_size": 4}
    kept = run(solo(), tmp_path / "kept", training=training, **SOME)
    monkeypatch.setattr(assembled, "_IN_MEMORY_BYTES", 0)
    read = run(solo(), tmp_path / "read", training=training, **SOME)
    assert (kept.parties.store.whole, read.parties.store.whole) == (True, False)
    assert torch.equal(params_of(kept), params_of(read))


def test_a_run_resumes_though_most_parties_have_no_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assembled, "_IN_MEMORY_BYTES", 0)
    whole = run(solo(), tmp_path / "whole", **SOME)
    run(solo(), tmp_path / "cut", **SOME | {"rounds": 2})
    resumed = run(solo(), tmp_path / "cut", resume=True, **SOME)
    assert torch.equal(params_of(whole), params_of(resumed))


def test_a_party_missing_from_the_checkpoint_is_reported(tmp_path: Path) -> None:
    def go(transport: Transport) -> None:
        store = CheckpointStore(tmp_path)
        store.write(Snapshot(1, hosted=range(transport.rank, 10, 2)), transport)
        found = store.read(transport, [9, 0])
        assert found is not None
        assert (found.parties, list(found.hosted)) == ({}, [9, 0])
        with pytest.raises(CheckpointError, match=r"no state of parties \[10\]"):
            store.read(transport, [3, 10])

    run_ranks(2, go)
