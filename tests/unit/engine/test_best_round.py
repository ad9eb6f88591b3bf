"""What a run and its export say about the monitored score, and about a best round without a checkpoint."""

import json
import math

import pytest
import torch
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.checkpoint import export_model
from hpc_fl.checkpoint.best_round import describe_better_round
from hpc_fl.cli import app

ROWS = [(torch.eye(2)[i % 2], i % 2) for i in range(12)]
PEAK = [0, 0.2, 0.9, 0.5, 0.3]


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


def export_warning(folder, round_="best"):
    done = CliRunner().invoke(app, ["export", str(folder), "--round", round_])
    assert done.exit_code == 0
    return done.stderr


@pytest.mark.parametrize(
    ("name", "mode", "said"),
    [
        ("f1", "max", "of round 4, has f1 0.3000, but round 2 had 0.9000"),
        ("wer", "min", "of round 4, has wer 0.3000, but round 1 had 0.2000"),
        ("accuracy", None, "of round 4, has accuracy 0.3000, but round 2 had 0.9000"),
        ("loss", None, "of round 4, has loss 0.3000, but round 1 had 0.2000"),
    ],
)
def test_the_summary_and_the_exports_name_a_best_round_without_a_checkpoint(
    name, mode, said, tmp_path, capsys
):
    train(tmp_path, PEAK, name=name, mode=mode)
    summary = printed(capsys)
    export_model(tmp_path, "best")
    for text in (summary, capsys.readouterr().err, export_warning(tmp_path)):
        assert text.count(f"{said} and has no checkpoint") == 1
        assert "checkpoint.every" in text
    assert not export_warning(tmp_path, "4")


@pytest.mark.parametrize(
    ("scores", "every"),
    [(PEAK, 1), (PEAK, 2), ([0, 0.9, 0.2, 0.9], 10), ([1, 0.1, 0.2], 10), ([0, math.nan, 0.2], 10)],
)
def test_nothing_is_said_if_no_round_beats_the_best_checkpoint(scores, every, tmp_path, capsys):
    train(tmp_path, scores, f"checkpoint.every={every}")
    assert "checkpoint.every" not in printed(capsys)
    assert not export_warning(tmp_path)


def test_a_resumed_run_compares_the_rounds_before_the_resume_too(tmp_path, capsys):
    train(tmp_path, PEAK[:4])
    capsys.readouterr()
    train(tmp_path, PEAK, resume=True)
    assert "of round 3, has f1 0.5000, but round 2 had 0.9000" in printed(capsys)


def test_scores_differ_only_if_they_do_as_the_run_prints_them(tmp_path):
    train(tmp_path / "equal", [0, 0.50002, 0.50001])
    assert describe_better_round(tmp_path / "equal") is None
    train(tmp_path / "close", [0, 0.50006, 0.50004])
    assert "0.5000, but round 1 had 0.5001 " in describe_better_round(tmp_path / "close")


def test_a_better_round_whose_checkpoint_did_not_compete_is_offered(tmp_path):
    train(tmp_path, PEAK, "checkpoint.every=null", "checkpoint.seconds=1e-9", "rounds=3")
    assert "--round 2" in export_warning(tmp_path)
    assert not export_warning(tmp_path, "2")


def test_an_estimate_is_no_better_round_and_damaged_records_do_not_stop_an_export(tmp_path):
    train(tmp_path, PEAK[:3] + PEAK[4:])
    file = tmp_path / "metrics.jsonl"
    records = [json.loads(line) for line in file.read_text().splitlines()]
    records[1]["estimated"] = ["loss", "metrics"]
    for text in ("".join(f"{json.dumps(record)}\n" for record in records), "{\n{\n", '{"metrics": 3}\n'):
        file.write_text(text)
        assert not export_warning(tmp_path)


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
