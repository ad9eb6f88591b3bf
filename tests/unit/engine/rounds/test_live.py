"""Asynchronous training in real time."""

import threading
from pathlib import Path
from statistics import median
from typing import Any

import pytest
import torch
from laws.training_laws import params_of, run
from torch.nn.functional import cross_entropy

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.assemble.scheduler import buffer_size
from hpc_fl.errors import ConfigError, ModelError

TRAINING = {"steps": 4, "batch_size": 8, "executor": "loop", "optimizer": {"lr": 0.2}}


class Gate:
    """Blocks the party that has only class 0, until the other parties have taken ``steps`` steps."""

    def __init__(self, steps: int) -> None:
        self.left = steps
        self.open = threading.Event()


gate = Gate(0)


def slow(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    if threading.current_thread().name == "hpc_fl parties":
        if (targets == 0).all():
            assert gate.open.wait(20), "the others wait for it"
        gate.left -= 1
        if gate.left <= 0:
            gate.open.set()
    return cross_entropy(outputs, targets, reduction="none")


def own_classes(rank: int) -> Any:
    """Rank 0 brings a party with one class, the others two with all."""
    generator = torch.Generator().manual_seed(rank)
    found = {}
    for number in range(1 if rank == 0 else 2):
        x = torch.randn(40, 5, generator=generator)
        y = torch.zeros(40, dtype=torch.int64) if rank == 0 else (x[:, 0] > 0).long() + (x[:, 1] > 1).long()
        found[f"{rank}.{number}"] = x, y, x[:9], y[:9]
    return found


@pytest.mark.parametrize("codec", ["identity", "topk"])
@pytest.mark.parametrize("strategy", [{"name": "fedasync"}, {"name": "fedbuff", "buffer": 3}])
def test_slow_party_does_not_delay_the_others(strategy: dict[str, Any], codec: str, tmp_path: Path) -> None:
    globals()["gate"] = Gate(60)

    def rank(transport: Transport) -> torch.Tensor:
        data = {"name": f"{__name__}:own_classes", "local": True, "args": {"rank": transport.rank}}
        session = run(
            transport, tmp_path / "run", data=data, partition="shuffle", strategy=strategy, rounds=30,
            training={**TRAINING, "loss": f"{__name__}:slow"}, exchange={"codec": codec},
            evaluate={"every": 30},
        )  # fmt: skip
        return params_of(session)

    first, *others = run_ranks(3, rank)
    assert all(torch.equal(first, other) for other in others)
    records = read_jsonl(tmp_path / "run" / "metrics.jsonl")
    counted = [party for record in records for party in record["counted"]]
    assert len(counted) == 30 * strategy.get("buffer", 1)
    assert all(counted.count(party) > 3 for party in range(1, 5))


def test_more_first_parties_than_have_samples_are_refused() -> None:
    """A party whose labels are all ignored sends no update, so the round would wait for ever."""
    first_four = make_config({"cohort": {"name": "all", "first": 4, "late": "next"}})
    assert buffer_size(first_four, 4) == 4
    with pytest.raises(ConfigError, match=r"cohort\.first: got 4, expected at most 3, the parties with"):
        buffer_size(first_four, 3)


@pytest.mark.slow
def test_single_rank_learns_and_resumes(tmp_path: Path) -> None:
    changes: dict[str, Any] = {"strategy": {"name": "fedbuff", "buffer": 2}, "training": TRAINING}
    run(solo(), tmp_path, rounds=10, checkpoint={"every": 5}, **changes)
    run(solo(), tmp_path, rounds=60, resume=True, checkpoint={"every": 5}, **changes)
    records = read_jsonl(tmp_path / "metrics.jsonl")
    assert [record["round"] for record in records] == list(range(1, 61))
    assert records[-1]["loss"] < 0.8 * records[0]["loss"]


def test_late_work_counts_in_a_later_round(tmp_path: Path) -> None:
    """The first four of six make a round, on one rank one after the other."""
    run(solo(), tmp_path, rounds=30, training=TRAINING, cohort={"name": "all", "first": 4, "late": "next"})
    records = read_jsonl(tmp_path / "metrics.jsonl")
    assert all(len(record["counted"]) == 4 for record in records)
    assert {party for record in records for party in record["counted"]} == set(range(6))
    assert any(age for record in records for age in record["ages"])
    assert records[-1]["loss"] < 0.8 * records[0]["loss"]


BATCHNORM: dict[str, Any] = {
    "model": {"name": "laws.batchnorm:make"}, "partition": "shuffle", "checkpoint": {"every": 1},
    "training": {**TRAINING, "buffers": {"*.running_mean": "local"}, "personal": ["*.bias"]},
}  # fmt: skip


def test_party_state_reflects_only_updates_that_counted(tmp_path: Path) -> None:
    """Threads may have trained further when a checkpoint is written."""
    changes: dict[str, Any] = {**BATCHNORM, "exchange": {"overlap": True}}
    whole = run(solo(), tmp_path / "whole", rounds=5, **changes)
    run(solo(), tmp_path / "parts", rounds=3, **changes)
    parts = run(solo(), tmp_path / "parts", rounds=5, resume=True, **changes)
    assert torch.equal(params_of(parts), params_of(whole))
    kept, again = (one.federation.rounds.buffers.state() for one in (whole, parts))
    assert kept.keys() == again.keys() == set(range(6))
    for party, buffers in kept.items():
        assert all(torch.equal(tensor, again[party][name]) for name, tensor in buffers.items())


def test_asynchronous_parties_keep_their_personal_state(tmp_path: Path) -> None:
    session = run(solo(), tmp_path, rounds=12, strategy={"name": "fedbuff", "buffer": 3}, **BATCHNORM)
    kept = session.federation.rounds.buffers.state()
    means = [next(tensor for name, tensor in kept[party].items() if "mean" in name) for party in range(6)]
    assert not any(torch.equal(means[0], other) for other in means[1:])


@pytest.mark.slow
def test_push_and_pull_intervals_work_in_real_time(tmp_path: Path) -> None:
    pace = {"name": "asynchronous", "push": 2, "pull": 3}
    strategy = {"name": "fedbuff", "buffer": 2}
    run(solo(), tmp_path, rounds=40, strategy=strategy, training=TRAINING, pace=pace)
    records = read_jsonl(tmp_path / "metrics.jsonl")
    # A single round's loss swings with the order in which the non-IID parties happen to arrive.
    assert median(record["loss"] for record in records[20:]) < 0.8 * records[0]["loss"]
    assert any(record["staleness"] for record in records)


@pytest.mark.parametrize("bound", [0, 2])
def test_real_time_ssp_respects_the_staleness_bound(bound: int, tmp_path: Path) -> None:
    def rank(transport: Transport) -> None:
        run(transport, tmp_path, rounds=40, training=TRAINING, pace={"name": "ssp", "bound": bound})

    run_ranks(2, rank)
    done = dict.fromkeys(range(6), 0)
    for record in read_jsonl(tmp_path / "metrics.jsonl"):
        for party in record["cohort"]:
            done[party] += 1
        assert max(done.values()) - min(done.values()) <= bound + 1


def test_an_error_in_the_thread_ends_the_run(tmp_path: Path) -> None:
    made = [*range(20)]

    def late(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        made.pop()  # the last checks before the start take some
        return cross_entropy(outputs, targets, reduction="none")

    globals()["late"] = late
    with pytest.raises(ModelError, match="pop from empty list"):
        run(solo(), tmp_path, strategy="fedasync", training={**TRAINING, "loss": f"{__name__}:late"})
    assert not [thread for thread in threading.enumerate() if thread.name == "hpc_fl parties"]


def test_no_party_starts_from_an_outdated_version(tmp_path: Path) -> None:
    """A full buffer without staleness is federated averaging, however long evaluations take."""
    changes: dict[str, Any] = {"training": TRAINING, "rounds": 6, "evaluate": {"every": 1}}
    buffer = {"name": "fedbuff", "buffer": 6, "staleness": "constant"}
    waiting = params_of(run(solo(), tmp_path / "fedavg", **changes))
    torch.testing.assert_close(params_of(run(solo(), tmp_path / "live", strategy=buffer, **changes)), waiting)
    assert not any(record["staleness"] for record in read_jsonl(tmp_path / "live" / "metrics.jsonl"))
