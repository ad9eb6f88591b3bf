"""Elastic training continues from the last committed round, whenever and however many ranks die."""

import errno
import os
from copy import deepcopy
from functools import partial
from threading import get_ident
from unittest import mock

import numpy as np
import pytest
import torch
from support.dying_ranks import DEAD, Death, train_with_deaths
from support.grids import thinned
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore, layout
from hpc_fl.checkpoint import store as checkpoint
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import jsonl, read_jsonl
from hpc_fl.errors import ConfigError
from hpc_fl.training.executors.loop import LoopExecutor

X = np.random.default_rng(0).normal(size=(140, 9)).astype(np.float32)
Y = (X[:, 0] + X[:, 1] * X[:, 2] > 0).astype(np.int64)
OBJECTS = {
    "model": lambda: nn.Linear(9, 2),
    "dataset": hpc_fl.from_arrays("d", X[:119], Y[:119], X[119:], Y[119:]),
}
SCAFFOLD = {"strategy": "scaffold"}
TOP_K = {"exchange": {"codec": {"name": "topk", "ratio": 0.2}}}


def config(**changes):
    quiet = {"progress": False, "tensorboard": False, "report": False}
    tree = {"rounds": 4, "parties": 7, "training": {"executor": "loop", "steps": 2}, "telemetry": quiet}
    return hpc_fl.make_config(tree | {"checkpoint": {"every": None}, "comm": {"threads": 1}} | changes)


def weights(result):
    return nn.utils.parameters_to_vector(result.model.parameters())


def undisturbed(folder, **changes):
    return weights(hpc_fl.train(config(**changes), run_dir=folder / "undisturbed", **OBJECTS))


def survive(folder, size, deaths, **changes):
    return train_with_deaths(size, config(**changes), folder / "run", deaths, **OBJECTS)


def assert_no_round_lost(run, rounds=4):
    assert [record["round"] for record in run.records] == [*range(1, rounds + 1)]
    assert all(recovery["source"] == "memory" and not recovery["lost_rounds"] for recovery in run.recoveries)
    for commits in run.commits:
        assert [round_ for _, round_ in commits] == sorted(round_ for _, round_ in commits)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2])
def test_a_death_at_any_message_of_the_last_rounds_loses_nothing(tmp_path, victim):
    """The messages are those of a round, its commit, its checkpoint, and the end of the run."""
    settings = SCAFFOLD | {"rounds": 2, "checkpoint": {"every": 1}}
    expected = undisturbed(tmp_path, **settings)
    for message in thinned(range(victim // 2, 1000, 2), 4):
        run = survive(tmp_path / str(message), 3, {victim: Death(1, message)}, **settings)
        assert_no_round_lost(run, 2)
        for result in run.survivors:
            torch.testing.assert_close(weights(result), expected)
        folder = tmp_path / str(message) / "run"
        assert layout.rounds(folder / "checkpoints") == [1, 2]
        assert (folder / "model.safetensors").exists()
        if run.results[victim] != DEAD:
            break
        assert len(run.survivors) == 2
    assert 20 < message < 900


@pytest.mark.slow
def test_a_second_death_at_any_message_of_the_recovery_loses_nothing(tmp_path):
    expected = undisturbed(tmp_path, **SCAFFOLD)
    for message in thinned(range(2, 60, 4), 3):
        run = survive(tmp_path / str(message), 4, {0: Death(2), 2: Death(2, message)}, **SCAFFOLD)
        assert run.results[::2] == [DEAD, DEAD]
        assert_no_round_lost(run)
        torch.testing.assert_close([*map(weights, run.survivors)], [expected] * 2)


@pytest.mark.slow
def test_the_disk_is_the_fallback_when_a_rank_dies_with_its_buddy(tmp_path):
    settings = SCAFFOLD | {"checkpoint": {"every": 2}}
    run = survive(tmp_path, 4, {1: Death(3), 2: Death(3)}, **settings)
    assert run.recoveries == [{"source": "disk", "lost_rounds": 1, "dropped_residuals": []}]
    assert [record["world_size"] for record in run.records] == [4, 4, 2, 2]
    torch.testing.assert_close(weights(run.survivors[0]), undisturbed(tmp_path, **settings))


@pytest.mark.parametrize(
    "settings", [{}, SCAFFOLD | {"elastic": {"replicas": 3}}], ids=["stateless", "3 replicas"]
)
def test_one_survivor_is_enough_if_it_holds_all_state(tmp_path, settings):
    run = survive(tmp_path, 4, dict.fromkeys([0, 1, 2], Death(2)), **settings)
    assert_no_round_lost(run)
    settings.pop("elastic", None)
    torch.testing.assert_close(weights(run.results[3]), undisturbed(tmp_path, **settings))


@pytest.mark.parametrize("scheme", ["auto", "split"])
def test_only_the_dead_ranks_residual_is_dropped_and_the_record_says_so(tmp_path, scheme):
    exchange = {"exchange": TOP_K["exchange"] | {"sparse": {"scheme": scheme}}}
    run = survive(tmp_path, 3, {1: Death(2)}, **exchange)
    assert run.recoveries == [{"source": "memory", "lost_rounds": 0, "dropped_residuals": ["worker1"]}]
    assert [record["members"] for record in run.records[1:3]] == [
        ["worker0", "worker1", "worker2"],
        ["worker0", "worker2"],
    ]

    def resumed(name, dropped):
        def first_rounds(transport):
            session = hpc_fl.engine.session.Session(
                config(**exchange), transport, run_dir=tmp_path / name, **OBJECTS
            )
            session.federation.begin()
            for _ in range(2):
                session.federation.step()
            snapshot = session.federation.snapshot()
            snapshot.parties = {} if transport.rank == dropped else snapshot.parties
            CheckpointStore(tmp_path / name / "checkpoints").write(snapshot, transport)

        def other_rounds(transport):
            options = {"transport": transport, "run_dir": tmp_path / name, "resume": True}
            return hpc_fl.train(config(**exchange), **options, **OBJECTS)

        run_ranks(3, first_rounds)
        return weights(run_ranks(2, other_rounds)[0])

    assert torch.equal(weights(run.survivors[0]), resumed("dropped", 1))
    assert not torch.equal(weights(run.survivors[0]), resumed("kept", None))


def test_a_module_that_is_returned_again_starts_from_its_first_values(tmp_path):
    """The lottery rewinds to the initial weights, which are in no commit."""
    training = {"executor": "loop", "steps": 2, "prune": {"name": "lottery", "keep": 0.5, "rounds": 3}}
    initial = nn.Sequential(nn.Linear(9, 6), nn.Linear(6, 2))
    modules = {}

    def own_module():
        return modules.setdefault(get_ident(), deepcopy(initial))

    run = train_with_deaths(
        2, config(training=training), tmp_path / "run", {1: Death(1)}, **OBJECTS | {"model": own_module}
    )
    objects = OBJECTS | {"model": lambda: deepcopy(initial)}
    expected = hpc_fl.train(config(training=training), run_dir=tmp_path / "whole", **objects)
    torch.testing.assert_close(weights(run.results[0]), weights(expected))


def test_a_recovery_neither_builds_the_model_nor_opens_the_data_again(tmp_path):
    objects = {
        "model": mock.Mock(wraps=OBJECTS["model"]),
        "dataset": partial(next, iter([OBJECTS["dataset"]] * 2)),
    }
    run = train_with_deaths(2, config(), tmp_path, {0: Death(1)}, **objects)
    assert_no_round_lost(run)
    assert objects["model"].call_count == 2


def test_a_residual_that_belongs_to_the_servers_state_is_never_dropped(tmp_path):
    run = survive(tmp_path, 3, {1: Death(2)}, **SCAFFOLD, **TOP_K)
    assert run.recoveries == [{"source": "memory", "lost_rounds": 0, "dropped_residuals": []}]


@pytest.mark.slow
def test_only_changed_party_state_is_replicated_and_residuals_are_not(tmp_path):
    def replicated(name, **settings):
        options = {"model": lambda: nn.Sequential(nn.Linear(9, 500), nn.Linear(500, 2))}
        run = train_with_deaths(2, config(**settings), tmp_path / name, {}, **OBJECTS | options)
        return sum(run.records[-1]["bytes_sent"]["replication"]) / (4 * 6002)

    assert replicated("all", **SCAFFOLD) == pytest.approx(7, abs=0.1)
    assert replicated("two", **SCAFFOLD, cohort={"name": "uniform", "size": 2}) == pytest.approx(2, abs=0.1)
    assert replicated("drop", **TOP_K) < 0.1
    assert replicated("replicate", **TOP_K, elastic={"residuals": "replicate"}) == pytest.approx(2, abs=0.1)


def test_the_byte_counts_include_the_recovery_and_continue_under_a_new_rank_zero(tmp_path):
    run = survive(tmp_path, 3, {0: Death(2, 1)}, **SCAFFOLD)
    totals = [record["bytes_total"] for record in run.records]
    assert [record["bytes_so_far"] for record in run.records] == np.cumsum(totals).tolist()
    assert run.survivors[0].outcome.bytes_sent == sum(totals)
    recovery = [sum(record["bytes_sent"].get("recovery", [])) for record in run.records]
    assert [bool(sent) for sent in recovery] == ["recovery" in record for record in run.records]
    assert max(recovery) > 2 * run.records[0]["bytes_sent"]["allreduce"][0], "the round that was cut short"
    elapsed = [record["elapsed"] for record in run.records]
    assert elapsed == sorted(elapsed)


@pytest.mark.parametrize(
    "settings", [SCAFFOLD, {"exchange": {"topology": "ring"}}], ids=["scaffold", "gossip"]
)
def test_too_few_survivors_save_the_last_round_for_an_ordinary_resume(tmp_path, settings):
    run = survive(tmp_path, 4, {0: Death(3), 2: Death(3)}, **settings, elastic={"min_ranks": 3})
    assert run.results == [DEAD, 75, DEAD, 75]
    assert not layout.rounds(tmp_path / "run" / "checkpoints")
    result = hpc_fl.train(config(**settings), run_dir=tmp_path / "run", resume=True, **OBJECTS)
    assert [record["world_size"] for record in read_jsonl(result.run_dir / "metrics.jsonl")] == [4, 4, 4, 1]
    assert layout.rounds(result.run_dir / "checkpoints") == [3, 4]
    assert not (result.run_dir / "rescue").exists()
    torch.testing.assert_close(weights(result), undisturbed(tmp_path, **settings))


@pytest.mark.slow
def test_a_damaged_rescue_file_is_skipped_with_a_warning(tmp_path):
    settings = SCAFFOLD | {"checkpoint": {"every": 2}}
    survive(tmp_path, 4, {0: Death(3), 2: Death(3)}, **settings, elastic={"min_ranks": 3})
    file = min((tmp_path / "run" / "rescue").iterdir())
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    result = hpc_fl.train(config(**settings), run_dir=tmp_path / "run", resume=True, **OBJECTS)
    events = (result.run_dir / "events.jsonl").read_text()
    assert f"{file.name} cannot be read" in events
    assert "1 rounds are repeated" in events
    torch.testing.assert_close(weights(result), undisturbed(tmp_path, **settings))


@pytest.mark.parametrize("what", ["checkpoint", "record"])
def test_training_pauses_while_the_disk_is_full(tmp_path, monkeypatch, what):
    # The failures come before the last round, whose record then reports the recovery.
    module, name, failing_calls = {
        "checkpoint": (checkpoint, "write_files", (0, 1)),
        "record": (jsonl, "_write_line", (2, 3)),
    }[what]
    write = getattr(module, name)
    calls = iter(range(1000))

    def write_or_fail(*args):
        if next(calls) in failing_calls:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(*args)

    settings = SCAFFOLD | {"checkpoint": {"every": 2}}
    expected = undisturbed(tmp_path, **settings)
    monkeypatch.setattr(module, name, write_or_fail)
    monkeypatch.setattr("hpc_fl.elastic.failures._RETRY_SECONDS", 0)
    run = survive(tmp_path, 2, {}, **settings)
    assert run.recoveries
    assert_no_round_lost(run)
    assert layout.rounds(tmp_path / "run" / "checkpoints") == [2, 4]
    torch.testing.assert_close(weights(run.results[1]), expected)


def test_a_disk_that_stays_full_ends_the_run_resumably(tmp_path, monkeypatch, capfd):
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    monkeypatch.setattr(checkpoint, "write_files", mock.Mock(side_effect=full))
    monkeypatch.setattr("hpc_fl.elastic.failures._RETRY_SECONDS", 0.01)
    run = survive(tmp_path, 2, {}, checkpoint={"every": 2}, elastic={"wait": 0.05})
    assert run.results == [75, 75]
    assert "the disk has been full for 0.05 s" in "".join(capfd.readouterr())
    assert len(run.records) == 2


def test_an_error_that_recurs_ends_all_and_is_printed_once(tmp_path, capfd):
    calls = iter(range(1000))

    class Failing(nn.Linear):
        def forward(self, x):
            if self.training and next(calls) >= 40:
                raise ValueError("no such label")
            return super().forward(x)

    run = train_with_deaths(3, config(), tmp_path, {}, **OBJECTS | {"model": lambda: Failing(9, 2)})
    assert run.results == [1, 1, 1]
    assert capfd.readouterr().err.count("ValueError: no such label") == 1
    resumed = hpc_fl.train(config(), run_dir=tmp_path, resume=True, **OBJECTS)
    assert read_jsonl(tmp_path / "metrics.jsonl")[: len(run.records)] == run.records != []
    torch.testing.assert_close(weights(resumed), undisturbed(tmp_path))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"strategy": "adpsgd", "exchange": {"topology": "ring"}}, "adpsgd needs a rank for each party"),
        ({"comm": {"transport": "horovod"}}, "comm.transport is horovod"),
    ],
)
def test_a_run_that_could_not_recover_is_rejected_at_the_start(tmp_path, settings, message):
    with pytest.raises(ConfigError, match=message):
        hpc_fl.train(config(**settings), run_dir=tmp_path / "run", elastic=True, **OBJECTS)
    assert not (tmp_path / "run").exists()


def test_elastic_settings_without_elastic_are_an_error(tmp_path):
    with pytest.raises(ConfigError, match=r"elastic.silence: got 2.0, but the run is not elastic"):
        hpc_fl.train(config(elastic={"silence": 2}), run_dir=tmp_path, **OBJECTS)


@pytest.mark.parametrize("where", ["training", "checkpoint"])
def test_an_error_of_one_host_costs_only_its_worker(tmp_path, monkeypatch, capfd, where):
    settings = SCAFFOLD | {"checkpoint": {"every": 1}}
    calls = iter(range(1000))
    expected = undisturbed(tmp_path, **settings)
    owner, name = (LoopExecutor, "_train_one") if where == "training" else (checkpoint, "write_part")

    def failing(*arguments, real=getattr(owner, name), **options):  # noqa: B008
        if next(calls) == 7:
            raise OSError(errno.ESTALE, "Stale file handle")
        return real(*arguments, **options)

    monkeypatch.setattr(owner, name, failing)
    run = survive(tmp_path, 3, {}, **settings)
    assert_no_round_lost(run)
    torch.testing.assert_close([*map(weights, run.survivors)], [expected] * 2)
    assert capfd.readouterr().err.count("Stale file handle") == 1


DILOCO = {
    "strategy": {"name": "diloco", "lr": 1, "momentum": 0},
    "training": {"executor": "loop", "steps": 2, "optimizer": {"name": "AdamW", "lr": 0.01}},
    "exchange": {"codec": "chunks", "error_feedback": {"local": True}},
    "model": {"name": "mlp", "hidden": [512]},
}


@pytest.mark.parametrize("fragments", [1, 2])
def test_inner_state_is_dropped_under_a_lossy_codec_and_the_record_says_so(tmp_path, fragments):
    settings = DILOCO | {"strategy": DILOCO["strategy"] | {"fragments": fragments}}
    run = train_with_deaths(3, config(**settings), tmp_path, {1: Death(2)}, dataset=OBJECTS["dataset"])
    assert run.recoveries == [{"source": "memory", "lost_rounds": 0, "dropped_residuals": ["worker1"]}]
    assert sum(run.records[-1]["bytes_sent"]["replication"]) < run.records[-1]["bytes_total"] / 2
    assert "the replicas" not in (tmp_path / "events.jsonl").read_text()


def test_replicas_that_exceed_the_exchange_get_one_warning(tmp_path):
    settings = config(**DILOCO, elastic={"residuals": "replicate"})
    run = train_with_deaths(2, settings, tmp_path, {}, dataset=OBJECTS["dataset"])
    assert sum(run.records[-1]["bytes_sent"]["replication"]) > run.records[-1]["bytes_dense"]
    assert (tmp_path / "events.jsonl").read_text().count("warning: the replicas") == 1
