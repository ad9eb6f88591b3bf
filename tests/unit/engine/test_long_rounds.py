"""Timed checkpoints, stops at the end of a round, the job's time limit, and progress within a round."""

import io
import json
import threading
import time
from functools import partial

import pytest
import torch
from laws.training_laws import config, run
from rich.console import Console

import hpc_fl
from hpc_fl.checkpoint import layout
from hpc_fl.comm.launch import time_limit
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core import activity
from hpc_fl.core.telemetry import events, heartbeat, read_jsonl
from hpc_fl.core.telemetry.progress import ProgressSink
from hpc_fl.engine.round_clock import TIME_LIMIT, Due, RoundClock
from hpc_fl.engine.session import Session
from hpc_fl.engine.session.stopped import STOPS
from hpc_fl.errors import StoppedRunWarning

ONE_BIT_GOSSIP = {"exchange": {"topology": "ring", "codec": "onebit"}}
VARIANTS = {
    "fedadam": {"strategy": "fedadam", "exchange": {"codec": "topk"}},
    "gossip": ONE_BIT_GOSSIP,
    "streaming": {
        "strategy": {"name": "diloco", "fragments": 2, "delay": 1},
        "training": {"steps": 4, "batch_size": 8},
    },
    "overlap": {"exchange": {"overlap": True}},
}


def written(folder):
    return [
        one["round"] for one in read_jsonl(folder / "events.jsonl") if one["event"] == "CheckpointWritten"
    ]


def scores(folder):
    keys = "loss", "accuracy", "train_loss", "consensus_distance", "model_accuracy", "estimated"
    return [[record.get(key) for key in keys] for record in read_jsonl(folder / "metrics.jsonl")]


@pytest.mark.parametrize("variant", VARIANTS)
def test_timed_checkpoints_change_no_weight_score_or_scheduled_checkpoint(variant, tmp_path):
    for name, seconds in (("timed", 0), ("plain", None)):
        checkpoint = {"every": 3, "keep": 2, "seconds": seconds}
        run_ranks(
            2, partial(run, folder=tmp_path / name, rounds=8, checkpoint=checkpoint, **VARIANTS[variant])
        )
    timed = tmp_path / "timed"
    plain = tmp_path / "plain"
    assert (written(timed), written(plain)) == (list(range(1, 9)), [3, 6, 8])
    assert scores(timed) == scores(plain)
    assert (timed / "model.safetensors").read_bytes() == (plain / "model.safetensors").read_bytes()
    assert layout.best_folder(timed / "checkpoints").name == layout.best_folder(plain / "checkpoints").name
    assert layout.rounds(timed / "checkpoints") == sorted({7, *layout.rounds(plain / "checkpoints")})


class KilledError(Exception):
    pass


class KillsInRound(hpc_fl.Callback):
    def __init__(self, round_):
        self.round_ = round_

    def after_round(self, round_, cohort, result):
        if round_ == self.round_:
            raise KilledError


def killed_and_resumed(transport, folder, settings):
    with pytest.raises(KilledError):
        Session(settings, transport, run_dir=folder, callbacks=[KillsInRound(2)]).run()
    transport.barrier()
    session = Session(settings, transport, run_dir=folder, resume=True)
    return session.federation.round, session.run()


def test_gossip_resumes_from_a_timed_checkpoint_bitwise(tmp_path):
    settings = config(rounds=5, checkpoint={"seconds": 0}, **ONE_BIT_GOSSIP)
    ((start, resumed), _) = run_ranks(
        2, partial(killed_and_resumed, folder=tmp_path / "a", settings=settings)
    )
    whole, _ = run_ranks(2, partial(run, folder=tmp_path / "b", rounds=5, **ONE_BIT_GOSSIP))
    assert start == 2
    assert torch.equal(
        torch.cat([one.flatten() for one in resumed.model.parameters()]), whole.federation.params
    )


def test_epsilon_counts_a_round_that_was_abandoned_after_a_timed_checkpoint(tmp_path):
    training = {"steps": 2, "batch_size": 8, "dp": {"norm": 1.0, "multiplier": 1.0}}
    private = {"training": training, "partition": "shuffle", "checkpoint": {"seconds": 0}}
    killed_and_resumed(solo(), tmp_path / "killed", config(rounds=4, **private))
    run(solo(), tmp_path / "longer", rounds=5, **private)
    killed, longer = (read_jsonl(tmp_path / name / "metrics.jsonl")[-1] for name in ("killed", "longer"))
    assert (killed["round"], killed["releases"]) == (4, 5)
    assert killed["epsilon"] == pytest.approx(longer["epsilon"])


class AsksIn(hpc_fl.Callback):
    """Asks for a stop in one hook of the second round."""

    def __init__(self, hook, signals):
        self.hook = hook
        self.signals = signals
        self.round_ = 0

    def ask(self, hook):
        if self.signals is not None and (hook, self.round_) == (self.hook, 1):
            self.signals.ask("a test")

    def before_round(self, round_):
        self.round_ = round_
        self.ask("training")

    def after_evaluation(self, scores):
        self.ask("evaluation")

    def checkpoint_meta(self):
        self.ask("checkpoint")
        return {}


@pytest.mark.parametrize("hook", ["training", "evaluation", "checkpoint"])
@pytest.mark.parametrize("variant", ["fedadam", "gossip"])
def test_a_stop_on_one_rank_ends_the_current_round_on_all(hook, variant, tmp_path):
    def rank(transport):
        signals = StopSignals()
        callback = AsksIn(hook, signals if transport.rank == 2 else None)
        settings = config(checkpoint={"seconds": 0 if hook == "checkpoint" else None}, **VARIANTS[variant])
        return Session(settings, transport, run_dir=tmp_path, callbacks=[callback]).run(signals).outcome

    outcomes = run_ranks(3, rank)
    assert [one.rounds_done for one in outcomes] == [2] * 3
    assert [one.stopped for one in outcomes] == ["a signal to another rank"] * 2 + ["a test"]
    assert not outcomes[0].scores.estimated
    assert written(tmp_path)[-1] == 2


def test_the_default_interval_is_five_minutes_or_twenty_checkpoints():
    now = [0.0]
    signals = StopSignals()
    clock = RoundClock(solo(), "auto", lambda: now[0])

    def due_after(seconds):
        now[0] += seconds
        return clock.due(signals)

    assert (due_after(299), due_after(2)) == (Due.NOTHING, Due.CHECKPOINT)
    with clock.timing("checkpoint"):
        now[0] += 60
    assert (due_after(1199), due_after(2)) == (Due.NOTHING, Due.CHECKPOINT)


@pytest.mark.parametrize(("left", "due"), [(1500, Due.OUT_OF_TIME), (2500, Due.NOTHING)])
def test_the_last_checkpoint_may_take_twice_its_usual_time(left, due, monkeypatch):
    monkeypatch.setenv(time_limit.END_TIME, str(int(time.time()) + left))
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    now = [0.0]
    clock = RoundClock(solo(), None, lambda: now[0])
    with clock.timing("checkpoint"):
        now[0] += 1000
    assert clock.due(StopSignals()) == due


@pytest.fixture
def long_rounds(monkeypatch):
    """Let each round take 1,000 s of a job that has 3,500 s left. The callback passes the time."""
    passed = [0.0]
    start = time.time()

    class LongRounds(hpc_fl.Callback):
        def after_round(self, round_, cohort, result):
            passed[0] += 1000

    monkeypatch.setenv(time_limit.END_TIME, str(int(start) + 3500))
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setattr(time_limit, "time", type("Clock", (), {"time": lambda: start + passed[0]}))
    monkeypatch.setattr(RoundClock.__init__, "__defaults__", (lambda: passed[0],))
    yield LongRounds()
    STOPS.clear()


def test_a_round_that_would_outlast_the_job_is_not_started(long_rounds, tmp_path):
    warning = "time limit stopped the run after round 3 of 9"
    with pytest.warns(StoppedRunWarning, match=warning), pytest.raises(SystemExit, match="75") as stop:
        hpc_fl.train(config(rounds=9), run_dir=tmp_path, callbacks=[long_rounds], transport=solo())
    assert stop.value.result.outcome.stopped == TIME_LIMIT
    assert written(tmp_path) == [1, 2, 3]


def test_a_limit_that_was_extended_lets_the_run_continue(long_rounds, tmp_path, monkeypatch):
    squeue = tmp_path / "squeue"
    squeue.write_text(f"#!/bin/sh\necho 8 0\necho 7 {int(time.time()) + 6500}\n")
    squeue.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    session = Session(config(rounds=9), solo(), run_dir=tmp_path / "run", callbacks=[long_rounds])
    assert session.run().outcome.rounds_done == 6


def test_the_end_of_a_job_that_is_over_is_no_limit(monkeypatch):
    monkeypatch.setenv(time_limit.END_TIME, "1000")
    assert time_limit.TimeLimit().allows(1e9)


@pytest.mark.parametrize("live", [False, True])
def test_a_long_round_shows_its_party_and_step(live, monkeypatch):
    monkeypatch.setattr(heartbeat, "FIRST_SECONDS", 0.01)
    output = io.StringIO()
    threads = threading.active_count()
    sink = ProgressSink(Console(file=output, width=200, force_terminal=live), live=live)
    with activity.training([5], 2):
        activity.note_step(6, 40)
        sink.handle(events.RunStarted("long", None, 1, 6, 10, 3, 20, {}))
        deadline = time.monotonic() + 30
        while "training party 5, step 7/40" not in output.getvalue():
            assert time.monotonic() < deadline, output.getvalue()
            time.sleep(0.01)
    sink.close()
    assert live or "in round 3/20" in output.getvalue()
    assert threading.active_count() <= threads


@pytest.mark.parametrize("executor", ["loop", "vmap", "function"])
def test_every_executor_notes_its_steps(executor, tmp_path):
    training = {"steps": 3, "batch_size": 4, "executor": "loop" if executor == "function" else executor}
    local = (lambda _, batches, __: len(list(batches))) if executor == "function" else None
    activity.note_step(0, 0)
    hpc_fl.train(config(rounds=1, training=training), run_dir=tmp_path, local=local, transport=solo())
    assert (activity.TRAINING.step, activity.TRAINING.steps, str(activity.TRAINING)) == (3, 3, "")


def test_a_stored_run_gets_timed_checkpoints():
    tree = json.loads(config().model_dump_json()) | {"format": 6, "checkpoint": {"every": None}}
    assert hpc_fl.make_config(tree).checkpoint.seconds == "auto"
