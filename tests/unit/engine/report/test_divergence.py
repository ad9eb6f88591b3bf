"""A run whose loss ends a hundred times above a positive start says that it diverged."""

import json

import numpy as np
import pytest
from torch import nn
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.engine.report.groups import read_groups
from hpc_fl.engine.report.summary import Summary
from hpc_fl.engine.report.warned import describe_divergence, warnings_of

pytestmark = pytest.mark.every_case


def train(folder, lr, *, resume=False, **settings):
    x = np.random.default_rng(0).normal(size=(400, 4)).astype(np.float32)
    y = x[:, 0].copy()
    tree = {
        "rounds": 2,
        "parties": 2,
        "partition": "shuffle",
        "training": {"executor": "loop", "epochs": 1, "optimizer": {"name": "SGD", "lr": lr}},
        "telemetry": {"report": False, "tensorboard": False},
    }
    data = hpc_fl.from_arrays("line", x[80:], y[80:], x[:80], y[:80])
    config = hpc_fl.make_config(tree | settings)
    return hpc_fl.train(config, model=lambda: nn.Linear(4, 1), dataset=data, run_dir=folder, resume=resume)


def summary_of(folder):
    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == "RunFinished"][-1]["summary"]


def test_the_summary_and_compare_say_which_run_diverged(tmp_path):
    result = train(tmp_path / "fast", 1.5)
    train(tmp_path / "slow", 0.1)
    growth = f"the test loss grew from {result.initial_scores.loss:.3g} to {result.loss:.3g}"
    assert growth in summary_of(tmp_path / "fast")["diverged"]
    assert "diverged" not in summary_of(tmp_path / "slow")
    assert warnings_of(tmp_path / "slow") == []

    assert Summary.of(read_groups([tmp_path]), None).measures["diverged"] == ["1 of 1", "-"]
    assert f"the run diverged: {growth}" in " ".join(compared(tmp_path).split())
    assert "diverged" not in compared(tmp_path / "slow")


def compared(folder):
    result = CliRunner().invoke(app, ["compare", str(folder)])
    assert result.exit_code == 0, result.output
    return result.output


def test_a_resumed_run_is_held_to_the_start_of_its_first_job(tmp_path):
    first = train(tmp_path, 1.5, rounds=1)
    train(tmp_path, 1.5, rounds=2, resume=True)
    assert f"from {first.initial_scores.loss:.3g} to" in summary_of(tmp_path)["diverged"]


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([{"initial_scores": {"loss": 2.0}, "loss": 200.0}], "the test loss grew from 2 to 200"),
        ([{"initial_scores": {"loss": 2.0}, "loss": 199.0}], ""),
        ([{"initial_scores": {"loss": 2.0}, "loss": 1e9}, {"loss": 1.0}], ""),
        ([{"initial_scores": {"loss": 0.0}, "loss": 5.0}], ""),
        ([{"initial_scores": {"loss": -2.0}, "loss": 5.0}], ""),
        ([{"loss": 2.0}, {"loss": 1e30}, {"loss": None}], "the test loss grew from 2 to 1e+30"),
        ([{"train_loss": 2.0}, {"train_loss": 300.0, "loss": 9.0}], "the training loss grew from 2 to 300"),
        ([{"train_loss": 0.001, "loss": 1.0}, {"train_loss": 0.5, "loss": 0.5}], ""),
        ([{"accuracy": 0.5}], ""),
    ],
)
def test_only_the_end_and_a_positive_start_count(records, expected, tmp_path):
    file = tmp_path / "metrics.jsonl"
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    assert describe_divergence(file).partition(". Lower")[0] == expected
