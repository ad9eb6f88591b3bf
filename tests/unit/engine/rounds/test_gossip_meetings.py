"""Between evaluations a gossip rank waits only for its neighbours, and its results stay the same."""

import io
import json
import threading
import time
from collections import Counter
from functools import partial
from itertools import pairwise

import pytest
import torch
from rich.console import Console
from safetensors.torch import load

import hpc_fl
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import events, read_jsonl
from hpc_fl.core.telemetry.progress import ProgressSink
from hpc_fl.engine.round_clock import RoundClock
from hpc_fl.engine.session.session import Session
from hpc_fl.errors import HpcFlError

SETTINGS = {
    "parties": 7,
    "rounds": 9,
    "data": {"name": "synthetic", "samples": 140, "shape": [9], "classes": 3, "test_samples": 30},
    "model": {"name": "mlp", "hidden": [33]},
    "training": {"steps": 2, "batch_size": 8, "executor": "loop"},
    "exchange": {"topology": "ring"},
    "evaluate": {"every": 4},
    "checkpoint": {"every": None},
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
}
LONG = {"parties": 6, "partition": "shuffle", "rounds": 30, "evaluate": {"every": 30}}
SHIFTING = {"training": {"local": f"{__name__}:shift"}}
TIMES = {"seconds", "exchange_seconds", "wait_seconds", "round_seconds", "elapsed", "time"}


@pytest.fixture(autouse=True)
def now(monkeypatch):
    """Give each rank's clock a time of its own, which all but stands still unless a test adds to it."""
    seconds = Counter()
    init = RoundClock.__init__

    def read(rank):
        return seconds[rank] + 1e-6 * time.monotonic()

    monkeypatch.setattr(
        RoundClock,
        "__init__",
        lambda self, ranks, interval: init(self, ranks, interval, partial(read, ranks.rank)),
    )
    return seconds


class Barrier(hpc_fl.Callback):
    def after_round(self, round_, cohort, result):
        pass


class Before(hpc_fl.Callback):
    def __init__(self, act, *arguments):
        self.before_round = lambda round_: act(round_, *arguments)


def train(folder, ranks=3, *, act=None, barrier=False, resume=False, timeout=60, **changes):
    """Train on threads. ``act`` gets the round, the rank and its signals before each round."""

    def on_rank(transport):
        signals = StopSignals()
        callbacks = [Barrier()] * barrier + ([Before(act, transport.rank, signals)] if act else [])
        config = hpc_fl.make_config(SETTINGS | changes)
        session = Session(config, transport, run_dir=folder, callbacks=callbacks, resume=resume)
        outcome = session.run(signals).outcome
        session.close()
        return outcome

    return run_ranks(ranks, on_rank, timeout)


def records(folder):
    return [{k: v for k, v in one.items() if k not in TIMES} for one in read_jsonl(folder / "metrics.jsonl")]


def logged(folder, kind):
    return [one for one in read_jsonl(folder / "events.jsonl") if one["event"] == kind]


def model_of(folder):
    return (folder / "model.safetensors").read_bytes()


def ruin(model, *_):
    next(model.parameters()).data.fill_(torch.nan)


def shift(model, _, context):
    with torch.no_grad():
        next(model.parameters()).add_(0.01 * context.party)
    return {"loss": 1.0 + context.round, "seen": context.party * context.round}


@pytest.mark.parametrize(
    ("ranks", "changes"),
    [
        (
            3,
            {"exchange": {"topology": "ring", "codec": "onebit"}, "evaluate": {"every": 4, "estimate": True}},
        ),
        (4, {"exchange": {"topology": "one_peer_exponential", "codec": "topk"}, "checkpoint": {"every": 3}}),
        (
            2,
            {
                "cohort": {"name": "uniform", "size": 4},
                "simulate": {"attack": {"name": "nan", "parties": 2}},
            },
        ),
        (3, SHIFTING),
    ],
)
def test_weights_records_and_exclusions_equal_those_with_a_barrier(tmp_path, ranks, changes):
    free = tmp_path / "free"
    held = tmp_path / "held"
    train(free, ranks, **changes)
    train(held, ranks, barrier=True, **changes)
    assert logged(free, "RunStarted")[0]["facts"]["barrier"].startswith("none")
    assert "Barrier has the hook after_round" in logged(held, "RunStarted")[0]["facts"]["barrier"]
    assert json.dumps(records(free)) == json.dumps(records(held))
    assert model_of(free) == model_of(held)
    excluded = [
        [(one["round"], one["reason"]) for one in logged(run, "PartyLeftOut")] for run in (free, held)
    ]
    assert excluded[0] == excluded[1]
    assert bool(excluded[0]) == ("simulate" in changes)
    assert not logged(free, "RoundPassed")


@pytest.mark.parametrize(("strategy", "lead"), [("dpsgd", 2), ("adpsgd", 10)])
def test_a_distant_rank_goes_on_while_one_pauses(tmp_path, strategy, lead):
    ahead = threading.Event()
    seen = []

    def act(round_, rank, _):
        if (rank, round_) == (4, 2):
            seen.append(ahead.wait(20))
        if (rank, round_) == (1, 2 + lead):
            ahead.set()

    train(tmp_path, 6, act=act, strategy=strategy, **LONG)
    assert seen == [True]


def test_pairwise_averaging_without_barriers_keeps_the_mean_of_the_models(tmp_path):
    def act(round_, rank, _):
        time.sleep(0.002 * ((rank * round_) % 5))

    changes = SHIFTING | {"parties": 4}
    train(tmp_path / "pairs", 4, act=act, strategy="adpsgd", **changes)
    train(tmp_path / "all", 4, **changes)
    pairs, everybody = (load(model_of(tmp_path / name)) for name in ("pairs", "all"))
    torch.testing.assert_close(pairs, everybody, atol=1e-5, rtol=0)


def test_a_signal_makes_all_ranks_meet_at_the_furthest_round_and_the_run_resumes(tmp_path):
    ahead = threading.Event()

    def act(round_, rank, signals):
        if (rank, round_) == (1, 4):  # Its neighbours' neighbours wait for rank 4, so it cannot get further.
            ahead.set()
        if (rank, round_) == (4, 2):
            assert ahead.wait(20)
            signals.ask("SIGTERM")

    outcomes = train(tmp_path / "stopped", 6, act=act, **LONG)
    (done,) = {one.rounds_done for one in outcomes}
    assert done in (5, 6)
    assert all(one.stopped for one in outcomes)
    assert [one["round"] for one in records(tmp_path / "stopped")] == list(range(1, done + 1))
    train(tmp_path / "stopped", 6, resume=True, **LONG)
    train(tmp_path / "whole", 6, **LONG)
    assert model_of(tmp_path / "stopped") == model_of(tmp_path / "whole")


def test_timed_checkpoints_are_written_between_evaluations_and_change_nothing(tmp_path):
    train(tmp_path / "timed", checkpoint={"every": None, "seconds": 0})
    train(tmp_path / "plain")
    written = [one["round"] for one in logged(tmp_path / "timed", "CheckpointWritten")]
    assert written == list(range(1, 10))
    assert model_of(tmp_path / "timed") == model_of(tmp_path / "plain")


def test_a_fast_rank_postpones_neither_a_slow_ranks_checkpoints_nor_its_stop(tmp_path, now):
    far_ahead = threading.Event()

    def act(round_, rank, signals):
        if rank == 0:
            now[0] += 0.5
            far_ahead.wait(0.3 if round_ == 0 else 0)  # Time for the other rank to run away, if it can.
        if (rank, round_) == (1, 20):
            far_ahead.set()
        if (rank, round_) == (0, 6):
            signals.ask("a test")

    changes = LONG | SHIFTING | {"parties": 2, "checkpoint": {"every": None, "seconds": 1}}
    train(tmp_path, 2, act=act, strategy="adpsgd", **changes)
    written = [0, *(one["round"] for one in logged(tmp_path, "CheckpointWritten"))]
    assert max(later - earlier for earlier, later in pairwise(written)) <= 3
    assert written[-1] in (7, 8)


def test_the_allowed_lead_shrinks_while_a_round_takes_long(now):
    clock = RoundClock(solo(), 40)
    with clock.timing("train"):
        assert clock.allowed_lead() == 1
        now[0] += 0.9
    with clock.timing("train"):
        assert clock.allowed_lead() == 11
        now[0] += 4
        assert clock.allowed_lead() == 2


def test_rounds_that_fail_everywhere_end_the_run_long_before_its_next_evaluation(tmp_path):
    with pytest.raises(HpcFlError, match="no party's update counted in 3 rounds"):
        train(tmp_path, training={"local": f"{__name__}:ruin"}, max_failed_rounds=3, **LONG)
    assert len(records(tmp_path)) == 3


def test_an_error_on_one_rank_ends_all_ranks_and_their_threads(tmp_path):
    def act(round_, rank, _):
        if (rank, round_) == (2, 3):
            raise KeyError("broken")

    with pytest.raises(KeyError, match="broken"):
        train(tmp_path, act=act, **LONG)
    assert not [one for one in threading.enumerate() if one.name == "hpc_fl meetings"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"evaluate": {}}, "every round is evaluated"),
        ({"exchange": {"topology": "ring", "transforms": [{"name": "adaptive_clip"}]}}, "adaptive_clip"),
        ({"partition": "shuffle", "training": {"steps": 1, "dp": {"multiplier": 1.0}}}, "privacy account"),
    ],
)
def test_the_header_says_why_a_run_keeps_the_barrier(tmp_path, changes, words):
    train(tmp_path, 2, rounds=2, **changes)
    assert words in logged(tmp_path, "RunStarted")[0]["facts"]["barrier"]


def test_the_estimate_at_an_interval_saves_bytes_and_survives_a_resume(tmp_path):
    changes = {"exchange": {"topology": "ring", "codec": "onebit"}, "checkpoint": {"every": 3}}
    train(tmp_path / "exact", **changes)
    changes["evaluate"] = {"every": 4, "estimate": True}
    train(tmp_path / "whole", **changes)
    train(tmp_path / "resumed", **changes | {"rounds": 3})
    train(tmp_path / "resumed", resume=True, **changes)
    exact, whole, resumed = (records(tmp_path / name) for name in ("exact", "whole", "resumed"))
    assert [one["round"] for one in whole if "estimated" in one] == [4, 8]
    assert not any("estimated" in one for one in exact)
    assert sum(whole[7]["bytes_sent"]["measuring"]) < sum(exact[7]["bytes_sent"]["measuring"]) / 4
    assert whole[7]["loss"] == pytest.approx(exact[7]["loss"], rel=0.02)
    assert [one.get("loss") for one in resumed[3:]] == [one.get("loss") for one in whole[3:]]


def test_the_console_shows_rounds_before_their_records_and_never_goes_back():
    text = io.StringIO()
    clock = iter(range(0, 1000, 5))
    sink = ProgressSink(Console(file=text, width=200), live=False, clock=lambda: next(clock))
    sink.handle(events.RunStarted("run", None, 2, 2, 1, 1, 9, {}))
    for number in (1, 2):
        sink.handle(events.RoundPassed(number))
    assert "round 2/9" in text.getvalue()
    for number in (1, 2, 3):
        sink.handle(events.RoundFinished(number, 9, {"round": number, "bytes_total": 1}))
    sink.close()
    assert [line.split()[1] for line in text.getvalue().splitlines() if line.startswith("round")] == [
        "1/9",
        "2/9",
        "3/9",
    ]
