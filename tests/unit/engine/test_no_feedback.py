"""``fourbit`` without error feedback: its checkpoints, the advice that names it, and a resume."""

import shutil
from types import SimpleNamespace

import pytest
import torch
from laws.training_laws import config, params_of, run

from hpc_fl.collectives.residual import Residual
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.advice.residuals import residual_advice
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError

FOURBIT = {"codec": "fourbit"}
NO_FEEDBACK = FOURBIT | {"error_feedback": False}
KEYS = {
    "model": {"name": "mlp", "hidden": [101, 99]},
    "partition": "shuffle",
    "parties": 4,
    "rounds": 1,
    "training": {"steps": 2, "executor": "loop"},
    "exchange": FOURBIT,
}
TURN_OFF = "exchange.error_feedback=false"
TWO_LEVELS = "exchange.levels=2"


def train(folder, hosts="aaaa", **changes):
    return run_ranks(len(hosts), lambda rank: run(rank, folder, **KEYS | changes), 120, hosts=hosts)[0]


def tensor_bytes(folder, files="*"):
    newest = max(folder.glob("checkpoints/round-*"))
    return sum(file.stat().st_size for file in newest.glob(f"{files}.safetensors"))


@pytest.mark.slow
def test_the_checkpoint_has_one_size_on_2_and_on_32_ranks(tmp_path):
    for ranks in (2, 32):
        train(tmp_path / str(ranks), "a" * ranks, parties=ranks, exchange=NO_FEEDBACK)
    assert tensor_bytes(tmp_path / "32") == tensor_bytes(tmp_path / "2") > 0


@pytest.mark.parametrize("levels", [1, 2])
def test_no_residual_is_allocated(levels, tmp_path, monkeypatch):
    monkeypatch.setattr(Residual, "both", lambda _: pytest.fail("the buffers of a residual were allocated"))
    train(tmp_path, "aabb", exchange=NO_FEEDBACK | {"levels": levels}, strategy="diloco", rounds=2)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({}, [TURN_OFF, TWO_LEVELS]),
        ({"exchange": FOURBIT | {"levels": 2}}, [TURN_OFF]),
        ({"parties": 8}, [TURN_OFF]),
        ({"exchange": {"codec": "onebit"}}, [TWO_LEVELS]),
        ({"training": {"steps": 1}}, [TWO_LEVELS]),
        ({"training": {"epochs": 1, "batch_size": None}}, [TWO_LEVELS]),
        ({"strategy": "fedsgd", "training": {}}, [TWO_LEVELS]),
        ({"strategy": "scaffold"}, []),
        ({"exchange": {"codec": "topk", "collective": "allgather"}}, []),
    ],
    ids=str,
)
def test_the_plan_names_only_the_keys_that_suit_the_run(changes, named):
    line = residual_advice(MemoryPlan(config(**KEYS | {"parties": 16} | changes), 16).buffers, nodes=16)
    assert "residuals take about" in line
    assert [key for key in (TURN_OFF, TWO_LEVELS) if key in line] == named


@pytest.mark.parametrize(("exchange", "ranks"), [(FOURBIT, 1), (NO_FEEDBACK, 4), ({}, 4)], ids=str)
def test_the_plan_is_silent_where_residuals_are_not_most_of_a_checkpoint(exchange, ranks):
    plan = MemoryPlan(config(**KEYS | {"exchange": exchange}), ranks)
    assert not residual_advice(plan.buffers, nodes=ranks)


def test_the_plan_says_that_it_lacks_the_residuals_of_a_codec_that_is_not_chosen_yet():
    plan = MemoryPlan(config(**KEYS | {"exchange": {"codec": "auto"}}), 4)
    assert "if it chooses fourbit" in plan.describe_checkpoints()


def test_the_warning_about_disk_space_gives_the_size_of_the_residuals(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1, free=200_000))
    residual_bytes = 5 * 4 * train(tmp_path).context.model.n  # Four ranks, and the sums.
    assert tensor_bytes(tmp_path, "parties-*") == pytest.approx(residual_bytes, rel=0.02)
    (warning,) = [text for text in caplog.messages if "make room" in text]
    for words in (format_bytes(residual_bytes), TURN_OFF, TWO_LEVELS):
        assert warning.count(words) == 1


def test_the_estimate_counts_the_residuals_that_scaffold_keeps_without_feedback(tmp_path):
    session = train(tmp_path, strategy="scaffold", exchange=NO_FEEDBACK)
    assert sum(session.context.checkpoint_bytes) == pytest.approx(tensor_bytes(tmp_path), rel=0.05)


@pytest.mark.every_case
@pytest.mark.parametrize("more", [{}, {"levels": 2, "error_feedback": {"decay": 0.9}}], ids=str)
def test_a_resume_drops_the_residuals_and_says_so_once(more, tmp_path, caplog):
    off = FOURBIT | more | {"error_feedback": False}
    train(tmp_path / "on", "aabb", exchange=FOURBIT | more)
    # The first round starts from residuals of zero, so it is the same with and without feedback.
    expected = params_of(train(tmp_path / "off", "aabb", exchange=off, rounds=3))
    for rounds in (2, 3):
        resumed = train(tmp_path / "on", "aabb", exchange=off, rounds=rounds, resume=True)
    assert torch.equal(params_of(resumed), expected)
    assert tensor_bytes(tmp_path / "on") == tensor_bytes(tmp_path / "off")
    assert caplog.text.count("residuals are dropped") == 1


def test_feedback_stays_off_if_a_resume_does_not_name_the_key(tmp_path, caplog):
    train(tmp_path, "a", exchange=NO_FEEDBACK)
    assert not config_for_resume(RunDir(tmp_path), config(**KEYS)).exchange.keeps
    assert "dropped" not in caplog.text


def test_feedback_stays_off_if_the_first_command_sets_a_decay(tmp_path):
    first = FOURBIT | {"error_feedback": {"decay": 0.9}}
    train(tmp_path, "a", exchange=first, rounds=1)
    train(tmp_path, "a", exchange=NO_FEEDBACK, rounds=2, resume=True)
    assert not config_for_resume(RunDir(tmp_path), config(**KEYS | {"exchange": first})).exchange.keeps


def test_a_run_whose_codec_was_chosen_for_it_may_also_turn_feedback_off(tmp_path):
    train(tmp_path, "a")
    asked = config(**KEYS | {"exchange": {"codec": "auto", "error_feedback": False}})
    resumed = config_for_resume(RunDir(tmp_path), asked).exchange
    assert resumed.sums_four_bits
    assert not resumed.keeps


@pytest.mark.parametrize(
    ("began", "asked"),
    [
        (NO_FEEDBACK, FOURBIT | {"error_feedback": True}),
        ({"codec": "onebit"}, {"codec": "onebit", "error_feedback": False}),
        (FOURBIT, NO_FEEDBACK | {"levels": 2}),
    ],
    ids=str,
)
def test_a_resume_refuses_other_changes_of_the_exchange_without_a_notice(began, asked, tmp_path, caplog):
    train(tmp_path, "a", exchange=began)
    with pytest.raises(ConfigError, match="start a new run"):
        config_for_resume(RunDir(tmp_path), config(**KEYS | {"exchange": asked}))
    assert "dropped" not in caplog.text
