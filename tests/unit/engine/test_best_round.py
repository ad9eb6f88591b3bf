"""A run keeps its best evaluated round, whatever happens to the run, and says what it monitors."""

import errno
import itertools
import json
import math
import os
import sys
import threading
import types
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from laws.training_laws import config
from safetensors.torch import load_file
from support import jobs
from torch import nn
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.checkpoint import best_store, export_model, layout, model_file
from hpc_fl.checkpoint.lock import locked
from hpc_fl.checkpoint.model_file import find_checkpoint, read_model, read_party
from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.saving import checkpointer
from hpc_fl.errors import CheckpointError, DeadRanksError
from hpc_fl.parallel import capacity

ROWS = [(torch.eye(2)[i % 2], i % 2) for i in range(12)]
PEAK = [0, 0.2, 0.9, 0.5, 0.3]


WAIT_FACTOR = best_store._WAIT_FACTOR


@pytest.fixture(autouse=True)
def _slow_disk(monkeypatch):
    """Hold a better round for the whole minute, as if a write took long."""
    monkeypatch.setattr(best_store, "_WAIT_FACTOR", math.inf)


def train(folder, scores, *settings, name="f1", mode="max", resume=False, **functions):
    """Train a round for each of ``scores`` but the first, which is that of the initial model."""
    tree = {"rounds": len(scores) - 1, "telemetry": {"report": False, "tensorboard": False}}
    if mode is not None:
        tree["evaluate"] = {"monitor": name, "mode": mode}
    functions = functions or {
        "evaluate": lambda _model, _batches, context: {"loss": 1.0} | {name: scores[context.round]}
    }
    hpc_fl.train(
        hpc_fl.make_config(tree, settings),
        model=lambda: torch.nn.Linear(2, 2),
        dataset=hpc_fl.from_torch({"a": ROWS, "b": ROWS}, ROWS),
        run_dir=folder,
        resume=resume,
        **functions,
    )


def printed(capsys):
    return " ".join(capsys.readouterr().out.split())


def export_warning(folder):
    done = CliRunner().invoke(app, ["export", str(folder), "--round", "best"])
    assert done.exit_code == 0
    warning, _, number = done.stderr.partition("note: the best round on disk is round ")
    assert Path(done.stdout.strip()).stem == layout.folder_name(int(number))
    return warning


def kept(folder):
    return layout.rounds(folder / "checkpoints" / "best")


def assert_equal(state, expected):
    torch.testing.assert_close(state, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "mode", "scores", "best"),
    [
        ("f1", "max", PEAK, 2),
        ("wer", "min", PEAK, 1),
        ("accuracy", None, PEAK, 2),
        ("loss", None, PEAK, 1),
        ("f1", "max", [0, 0.9, 0.2, 0.9], 1),
        ("f1", "max", [1, math.nan, 0.2, 0.1], 2),
    ],
)
def test_the_export_is_the_model_that_had_the_best_score(name, mode, scores, best, tmp_path, capsys):
    evaluated = {}

    def evaluate(model, _batches, context):
        evaluated[context.round] = {key: tensor.clone() for key, tensor in model.state_dict().items()}
        return {"loss": 1.0} | {name: scores[context.round]}

    train(tmp_path, scores, "strategy=fedadam", name=name, mode=mode, evaluate=evaluate)
    assert "not kept" not in printed(capsys)
    assert not export_warning(tmp_path)
    for choice in ("best", best):
        assert_equal(load_file(export_model(tmp_path, choice)), evaluated[best])
    assert kept(tmp_path) == [best]
    assert not load_file(find_checkpoint(tmp_path, "best") / "server.safetensors")


def small_net():
    model = nn.Sequential(nn.Linear(2, 64), nn.Linear(64, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    model[0].requires_grad_(False)
    return model


class Peak(hpc_fl.Callback):
    """Supplies a metric that is the highest in round 2."""

    def before_round(self, round_):
        self.score = PEAK[round_ + 1]

    def metric(self, _outputs, _targets):
        return getattr(self, "score", 0.0)


def as_large(patch):
    patch.setattr(checkpointer, "_COPIED_BYTES", 0)


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    ("ranks", "settings"),
    [
        (1, []),
        (1, ["training.dtype=bfloat16"]),
        (2, ["training.personal=[3.weight]", "training.optimizer.momentum=0.9"]),
        (2, ["exchange.topology=ring"]),
        (2, ["exchange.codec=onebit", "strategy=ditto"]),
        (2, ["parallel.stages=2", "parallel.party_ranks=2"]),
    ],
)
def test_the_best_round_exports_as_its_checkpoint_does(ranks, settings, is_large, tmp_path, monkeypatch):
    if is_large:
        as_large(monkeypatch)
    tree = {"rounds": 4, "evaluate": {"monitor": "f1", "mode": "max"}, "checkpoint": {"every": 1, "keep": 4}}
    tree["telemetry"] = {"report": False, "tensorboard": False}

    def on_rank(transport):
        peak = Peak()
        hpc_fl.train(
            hpc_fl.make_config(tree, settings),
            model=small_net,
            dataset=hpc_fl.from_torch({"a": ROWS, "b": ROWS[:6]}, ROWS),
            run_dir=tmp_path,
            transport=transport,
            callbacks=[peak],
            metrics={"f1": peak.metric},
        )

    run_ranks(ranks, on_rank)
    best = find_checkpoint(tmp_path, "best")
    checkpoint = find_checkpoint(tmp_path, 2)
    assert (kept(tmp_path), best.parent.name, checkpoint.parent.name) == ([2], "best", "checkpoints")
    assert_equal(read_model(best), read_model(checkpoint))
    for party in "ab":
        assert_equal(read_party(best, party), read_party(checkpoint, party))
    stored = {name for file in best.glob("*.safetensors") for name in load_file(file)}
    assert not {name for name in stored if "optimizer" in name or "exchange" in name or name == "0.weight"}


@pytest.mark.parametrize("is_large", [False, True])
def test_the_parties_train_while_the_best_round_is_written(is_large, tmp_path, monkeypatch, capsys):
    has_trained = threading.Event()
    evaluated = {}

    def write_part(folder, snapshot, *arguments, write_part=best_store.write_part, **options):
        assert has_trained.wait(60)
        # A large model on a CPU is read from the run's own memory.
        assert (type(snapshot.model["weight"]) is not torch.Tensor) == is_large
        return write_part(folder, snapshot, *arguments, **options)

    class AfterTraining(hpc_fl.Callback):
        def on_trained(self, *_):
            if 1 in evaluated:
                has_trained.set()

    def evaluate(model, _batches, context):
        evaluated[context.round] = model.weight.clone()
        return {"loss": 1.0, "f1": -context.round}

    monkeypatch.setattr(best_store, "write_part", write_part)
    if is_large:
        as_large(monkeypatch)
    train(tmp_path, PEAK, evaluate=evaluate, callbacks=[AfterTraining()])
    assert_equal(read_model(find_checkpoint(tmp_path, "best"))["weight"], evaluated[1])
    assert "is not kept in memory" not in capsys.readouterr().err
    with pytest.raises(CheckpointError, match="no model of its own"):
        read_party(find_checkpoint(tmp_path, "best"), "b")


@pytest.mark.parametrize(("ranks", "settings"), [(1, []), (2, []), (2, ["exchange.topology=ring"])])
def test_no_round_waits_for_a_disk_that_hangs(ranks, settings, tmp_path, monkeypatch):
    """The parties have BatchNorm's counters. Each round but the last is better, and due to be written."""
    has_ended = threading.Event()

    def begin(folder, round_, begin=layout.begin):
        assert folder.name != "best" or has_ended.wait(60)
        return begin(folder, round_)

    class Rising(hpc_fl.Callback):
        score = 0

        def before_round(self, round_):
            self.score = (round_ + 1) % 5
            if round_ == 4:
                has_ended.set()

    def run(name, *more):
        tree = {"rounds": 5, "evaluate": {"monitor": "f1", "mode": "max"}}
        tree["telemetry"] = {"report": False, "tensorboard": False}

        def on_rank(transport):
            rising = Rising()
            hpc_fl.train(
                hpc_fl.make_config(tree, [*settings, *more]),
                model=small_net,
                dataset=hpc_fl.from_torch({"a": ROWS, "b": ROWS[:6]}, ROWS),
                run_dir=tmp_path / name,
                transport=transport,
                callbacks=[rising],
                metrics={"f1": lambda *_: rising.score},
            )

        run_ranks(ranks, on_rank, 120)
        return tmp_path / name

    monkeypatch.setattr(layout, "begin", begin)
    monkeypatch.setattr(best_store, "INTERVAL", 0)
    best = find_checkpoint(run("held"), "best")
    checkpoint = find_checkpoint(run("saved", "checkpoint.every=4", "checkpoint.best=false"), 4)
    assert best.name == checkpoint.name
    assert_equal(read_model(best), read_model(checkpoint))
    for party in "ab":
        assert_equal(read_party(best, party), read_party(checkpoint, party))


@pytest.mark.parametrize(
    ("setting", "written"),
    [
        ("checkpoint.every=null", [1, 4, 6, 8]),  # Round 6 is written after round 7, and round 8 at the end.
        ("checkpoint.every=3", [1, 3, 6, 8]),  # A checkpoint's round is written at once.
        ("elastic.enabled=true", [1, 2, 3, 4, 5, 6, 8]),
    ],
)
def test_a_better_round_is_written_at_most_once_a_minute(setting, written, tmp_path, monkeypatch):
    scores = [0, 1, 2, 3, 4, 5, 6, 0, 8, 0]
    clock = types.SimpleNamespace(monotonic=lambda: 20.0 * len(evaluated))
    evaluated = []
    started = []

    def evaluate(_model, _batches, context):
        evaluated.append(context.round)
        return {"loss": 1.0, "f1": scores[context.round]}

    def start(store, draft, start=best_store.BestStore.start):
        started.append(draft.snapshot.round)
        start(store, draft)
        store.wait()

    monkeypatch.setattr(best_store, "time", clock)
    monkeypatch.setattr(best_store, "_POLL_SECONDS", 3600)  # Only a round's end reads this clock.
    monkeypatch.setattr(best_store.BestStore, "start", start)
    train(tmp_path, scores, setting, evaluate=evaluate)
    assert started == written


@pytest.mark.parametrize(
    ("write_seconds", "written"),
    [(0.1, [1, 2, 3, 4, 5, 6, 7]), (1.25, [1, 4, 7]), (9, [1, 7]), (100, [1, 2, 3, 4, 5, 6, 7])],
)
def test_a_better_round_waits_twenty_times_as_long_as_a_write_and_at_most_a_minute(
    write_seconds, written, tmp_path, monkeypatch
):
    """A round takes 10 s. The last one is no better, so the run's end writes the one before."""
    now = [0.0]
    started = []

    def evaluate(_model, _batches, context):
        now[0] += 10
        return {"loss": 1.0, "f1": context.round % 8}

    def install(folder, snapshot, parts, install=best_store.install_parts):
        started.append(snapshot.round)
        now[0] += write_seconds
        install(folder, snapshot, parts)

    def start(store, draft, start=best_store.BestStore.start):
        start(store, draft)
        store.wait()

    monkeypatch.setattr(best_store, "_WAIT_FACTOR", WAIT_FACTOR)
    monkeypatch.setattr(best_store, "time", types.SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(best_store, "_POLL_SECONDS", 3600)
    monkeypatch.setattr(best_store, "install_parts", install)
    monkeypatch.setattr(best_store.BestStore, "start", start)
    train(tmp_path, [0] * 9, "checkpoint.every=null", evaluate=evaluate)
    assert started == written


def test_the_table_of_a_resumed_run_names_the_best_round_on_disk(tmp_path, capsys):
    scores = [0, 0.5, 0.1, 0.3, 0.6, 0.4, 0.7]
    train(tmp_path, scores[:4], name="loss", mode="min")
    capsys.readouterr()
    train(tmp_path, scores, name="loss", mode="min", resume=True)
    assert "0.7000 (round 6), best 0.1000 (round 2)" in printed(capsys)
    assert kept(tmp_path) == [2]


@pytest.mark.parametrize(("name", "value"), [("_GATHERED_BYTES", 0), ("gate_of", lambda _: "a gate")])
def test_a_rank_writes_its_parties_itself_if_they_are_large_or_behind_a_gate(
    name, value, tmp_path, monkeypatch
):
    def collect(transport):
        store = best_store.BestStore(tmp_path, transport)
        parties = {transport.rank: {"buffer.count": torch.ones(1)}}
        return store.collect(best_store.Snapshot(1, parties=parties), nullcontext, can_hold=True)

    monkeypatch.setattr(best_store, name, value)
    draft, _ = run_ranks(2, collect)
    assert not draft.files
    assert (draft.folder / "parties-0001.safetensors").exists()


def test_the_spare_memory_leaves_each_rank_room_for_its_peak(tmp_path, monkeypatch):
    (tmp_path / "self").mkdir()
    (tmp_path / "self" / "status").write_text("VmHWM: 300\nVmRSS: 100")
    (tmp_path / "meminfo").write_text("MemAvailable: 1000")
    monkeypatch.setattr(capacity, "_PROC", tmp_path)
    assert capacity.spare_host_bytes(4) == 200


class KilledError(Exception):
    pass


def test_a_held_round_is_written_during_a_round_that_outlasts_the_minute(tmp_path, monkeypatch):
    clock = types.SimpleNamespace(monotonic=lambda: 0.0)

    def evaluate(_model, _batches, context):
        if context.round == 4:
            assert 3 not in kept(tmp_path)
            clock.monotonic = lambda: best_store.INTERVAL
            jobs.wait_until(lambda: 3 in kept(tmp_path), seconds=30)
        return {"loss": 1.0, "f1": context.round % 4}

    monkeypatch.setattr(best_store, "time", clock)
    train(tmp_path, [0] * 5, evaluate=evaluate)


FAILS_ON_RANK_1 = """
import os, sys, torch, hpc_fl
from hpc_fl.checkpoint import best_store

best_store._WAIT_FACTOR = float("inf")

class Failing(hpc_fl.Callback):
    rounds = 0

    def before_round(self, round_):
        self.rounds = round_ + 1
        self.fail("round")

    def checkpoint_meta(self):
        self.fail("checkpoint")
        return {}

    def fail(self, place):
        is_rank_1 = "1" in (os.environ.get("OMPI_COMM_WORLD_RANK"), os.environ.get("RANK"))
        if self.rounds == 5 and is_rank_1 and place == sys.argv[1]:
            raise RuntimeError("only here")

failing = Failing()
rows = [(torch.eye(2)[i % 2], i % 2) for i in range(12)]
hpc_fl.train(
    hpc_fl.make_config({"rounds": 5, "evaluate": {"monitor": "f1", "mode": "max"}}),
    model=lambda: torch.nn.Linear(2, 2),
    dataset=hpc_fl.from_torch({"a": rows, "b": rows}, rows),
    run_dir="run",
    callbacks=[failing],
    metrics={"f1": lambda *_: failing.rounds},
)
"""


@pytest.mark.parametrize(
    ("launch", "place"),
    [(jobs.mpirun, "round"), (jobs.torchrun, "round"), (jobs.mpirun, "checkpoint")],
    ids=["mpirun", "torchrun", "in-a-checkpoint"],
)
@pytest.mark.usefixtures("forked")
def test_an_exception_on_another_rank_still_writes_the_held_round(launch, place, tmp_path):
    (tmp_path / "fails.py").write_text(FAILS_ON_RANK_1)
    code, output = launch(2, "fails.py", place, folder=tmp_path)
    assert code
    assert "only here" in output
    assert find_checkpoint(tmp_path / "run", "best").name == "round-00000004"


@pytest.mark.parametrize("case", ["none held", "written", "dead writer", "full disk", "silent writer"])
def test_a_failed_rank_waits_only_for_a_round_that_can_still_come(case, tmp_path, monkeypatch):
    def begin(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def sleep(_seconds):
        clock.slept += 1

    def collect(transport):
        store = best_store.BestStore(tmp_path, transport)
        store.hold(store.collect(best_store.Snapshot(1), nullcontext, can_hold=case != "none held"))
        return store

    clock = types.SimpleNamespace(slept=0, monotonic=lambda: clock.slept, sleep=sleep)
    monkeypatch.setattr(best_store, "time", clock)
    writer, other = run_ranks(2, collect)
    if case == "full disk":
        monkeypatch.setattr(layout, "begin", begin)
    if case in ("written", "full disk"):
        writer.flush()
    error = DeadRanksError("gone", [0]) if case == "dead writer" else KilledError()
    with writer.flushing(), pytest.raises(type(error)), other.flushing():
        raise error
    assert clock.slept == (60 if case == "silent writer" else 0)
    assert not (tmp_path / "best" / "write-now").exists()


def test_ranks_with_folders_of_their_own_hold_no_round(tmp_path, monkeypatch):
    held = []
    monkeypatch.setattr(best_store.BestStore, "hold", lambda _, draft: held.append(draft))

    # Rank 1 does not see rank 0's mark.
    monkeypatch.setattr(os, "access", lambda path, *_, **__: Path(path).is_relative_to(tmp_path / own.name))
    own = threading.local()

    def on_rank(transport):
        own.name = str(transport.rank)
        folder = tmp_path / own.name
        train(folder, PEAK, mode=None, transport=transport)

    run_ranks(2, on_rank)
    assert set(held) == {None}


def test_a_failed_checkpoint_of_a_better_round_leaves_the_round_that_was_held(tmp_path, monkeypatch):
    def write(*_, **__):
        raise KilledError

    monkeypatch.setattr(checkpointer.CheckpointStore, "write", write)
    with pytest.raises(KilledError):
        train(tmp_path, [0, 1, 2, 3])
    assert kept(tmp_path) == [2]


@pytest.mark.parametrize(("later", "best"), [([0.1, 0.1], 1), ([0.6, 0.1], 4)])
def test_a_resume_forgets_a_best_round_that_it_trains_again(later, best, tmp_path):
    def evaluate(_model, _batches, context):
        if context.round == 5:
            raise KilledError
        return {"loss": 1.0, "f1": [0, 0.5, 0.2, 0.3, 0.9][context.round]}

    with pytest.raises(KilledError):
        train(tmp_path, [0] * 6, "checkpoint.every=3", evaluate=evaluate)
    assert kept(tmp_path) == [1, 4]
    assert find_checkpoint(tmp_path, "best").name == "round-00000004"
    train(tmp_path, [0, 0, 0, 0, *later], "checkpoint.every=3", resume=True)
    assert kept(tmp_path) == [best]


def test_a_full_disk_leaves_the_earlier_best_round_and_the_run_continues(tmp_path, monkeypatch, capsys):
    def open_file(path, *arguments, open_file=Path.open, **options):
        if path.match("best/round-00000002.tmp-*/manifest.json"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_file(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_file)
    train(tmp_path, PEAK, "checkpoint.every=1", "checkpoint.keep=1")
    assert "round 2 is the best so far, but was not kept" in capsys.readouterr().err
    assert [path.name for path in (tmp_path / "checkpoints" / "best").iterdir()] == ["round-00000001"]
    assert "of round 1, has f1 0.2000, but round 2 had 0.9000 and was not kept" in export_warning(tmp_path)
    with locked(tmp_path):  # A running job may still be writing that round.
        assert not export_warning(tmp_path)

    # An estimate is no better round, and damaged records do not stop an export.
    file = tmp_path / "metrics.jsonl"
    records = read_jsonl(file)[:2]
    records[1]["estimated"] = ["loss", "metrics"]
    for text in ("".join(f"{json.dumps(record)}\n" for record in records), "{\n{\n", '{"metrics": 3}\n'):
        file.write_text(text)
        assert not export_warning(tmp_path)


def test_under_differential_privacy_only_the_scheduled_rounds_compete(tmp_path):
    peak = Peak()
    private = config(
        training={"dp": {"norm": 1.0, "multiplier": 1.0}, "steps": 1},
        evaluate={"monitor": "f1", "mode": "max"},
        checkpoint={"every": 3},
    )
    hpc_fl.train(private, run_dir=tmp_path, callbacks=[peak], metrics={"f1": peak.metric})
    assert kept(tmp_path) == [3]
    assert "round 2 had 0.9000" in export_warning(tmp_path)


def test_patience_without_a_monitor_counts_a_new_lowest_loss(tmp_path):
    def evaluate(_model, _batches, context):
        return {"accuracy": 0.95, "loss": 1 / (1 + min(context.round, 4))}

    train(tmp_path / "both", [0] * 9, "stop.patience=2", mode=None, evaluate=evaluate)
    train(tmp_path / "named", [0] * 9, "stop.patience=2", name="accuracy", evaluate=evaluate)
    assert len(read_jsonl(tmp_path / "both" / "metrics.jsonl")) == 6
    assert len(read_jsonl(tmp_path / "named" / "metrics.jsonl")) == 3


@pytest.mark.parametrize(("mode", "best"), [("max", "0.9000 (round 2)"), ("min", "0.2000 (round 1)")])
def test_the_lines_and_the_summary_show_the_monitored_score_of_a_function(mode, best, tmp_path, capsys):
    train(tmp_path, PEAK, mode=mode)
    output = printed(capsys)
    assert "round 1/4 f1 0.2000 " in output
    assert "round 4/4 f1 0.3000 " in output
    assert f"metric f1 0.3000 (round 4), best {best}" in output


@pytest.mark.parametrize(("name", "label"), [("f1", "f1"), ("accuracy", "metric accuracy")])
def test_the_lines_and_the_summary_show_a_monitored_metric(name, label, tmp_path, capsys):
    rounds_begun = []

    def metric(_outputs, _targets):
        return PEAK[len(rounds_begun)]

    class Counter(hpc_fl.Callback):
        def before_round(self, round_):
            rounds_begun.append(round_)

    train(tmp_path, PEAK, name=name, metrics={name: metric}, callbacks=[Counter()])
    output = printed(capsys)
    assert f"round 4/4 {label} 0.3000 accuracy " in output
    assert f"metric {name} 0.3000 (round 4), best 0.9000 (round 2)" in output


@pytest.mark.slow
def test_a_thread_that_outlives_the_main_thread_keeps_its_best_round_and_its_report(tmp_path):
    script = (
        "import threading, hpc_fl\n"
        "config = hpc_fl.make_config({'rounds': 2, 'parties': 2, 'data': 'synthetic', 'model': 'mlp'})\n"
        "def train(function=hpc_fl.train):\n"
        "    threading.main_thread().join()\n"
        "    function(config, run_dir='run')\n"
        "threading.Thread(target=train).start()\n"
    )
    (tmp_path / "late.py").write_text(script)
    _, output = jobs.run([sys.executable, "late.py"], tmp_path)
    assert (tmp_path / "run" / "report.html").exists(), output


@pytest.mark.parametrize("choice", [[], ["--round", "best"]], ids=["newest", "best"])
@pytest.mark.parametrize("reads", [0, 1], ids=["before the first read", "between two reads"])
def test_an_export_follows_a_run_that_replaces_its_checkpoint(tmp_path, monkeypatch, choice, reads):
    scores = [0, 0.1, 0.2]
    train(tmp_path, scores[:2], "checkpoint.keep=1")
    calls = itertools.count()
    read_manifest = model_file.read_manifest

    def read_during_run(folder):
        if next(calls) == reads:
            train(tmp_path, scores, "checkpoint.keep=1", resume=True)
        return read_manifest(folder)

    monkeypatch.setattr(model_file, "read_manifest", read_during_run)
    done = CliRunner().invoke(app, ["export", str(tmp_path), *choice])
    assert done.exit_code == 0, done.exception
    assert_equal(load_file(tmp_path / "round-00000002.safetensors"), read_model(find_checkpoint(tmp_path)))
