"""What a run records and says about a model, data and metrics that came from Python."""

import logging
import re

import pytest
import torch
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.errors import ConfigError, ModelError

ROWS = [(torch.eye(64)[i % 10], i % 10) for i in range(20)]
QUIET = {"progress": False, "report": False, "tensorboard": False}


def config(*settings):
    return hpc_fl.make_config({"rounds": 1, "model": "logistic", "telemetry": QUIET}, settings)


def own_objects(given):
    objects = {}
    if "model" in given:
        objects["model"] = lambda: torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    if "data" in given:
        objects["dataset"] = hpc_fl.from_torch({"a": ROWS, "b": ROWS}, ROWS)
    return objects


@pytest.mark.parametrize("given", [[], ["model"], ["data"], ["data", "model"]])
def test_the_stored_configuration_marks_what_came_from_python_and_still_resumes(given, tmp_path):
    hpc_fl.train(config(), run_dir=tmp_path, **own_objects(given))
    stored = hpc_fl.load_config(tmp_path / "config.yaml", ["rounds=2"])
    assert hpc_fl.train(stored, run_dir=tmp_path, resume=True, **own_objects(given)).outcome.rounds_done == 2

    marked = re.findall(r"^# .*came from Python.*\n(\w+):", (tmp_path / "config.yaml").read_text(), re.M)
    assert set(marked) == {*given, *(["partition"] if "data" in given else [])}


def test_the_report_marks_what_came_from_python(tmp_path):
    hpc_fl.train(config("telemetry.report=true"), run_dir=tmp_path, **own_objects(["model"]))
    page = (tmp_path / "report.html").read_text()
    assert re.findall(r"<th>(\w+)</th><td>([^<]*) \(from Python\)", page) == [("model", "Sequential")]


def test_the_command_line_refuses_to_resume_a_run_with_objects_from_python(tmp_path):
    hpc_fl.train(config(), run_dir=tmp_path, **own_objects(["data", "model"]))
    done = CliRunner().invoke(app, ["train", "--run-dir", str(tmp_path), "--resume", "rounds=2"])
    assert isinstance(done.exception, ConfigError)
    assert "its own model and its own data from Python" in str(done.exception)


@pytest.mark.parametrize("settings", [[], ["parties=10"], ["partition=dirichlet"]])
def test_named_parties_get_a_notice_only_if_a_division_was_set(settings, tmp_path, caplog):
    with caplog.at_level(logging.INFO, "hpc_fl"):
        hpc_fl.train(config(*settings), run_dir=tmp_path, **own_objects(["data"]))
    assert ("parties and partition do not apply" in caplog.text) == bool(settings)


class OnlyLoss(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}


def test_metrics_on_a_model_without_logits_name_the_evaluation_function(tmp_path):
    rows = [{"x": x, "labels": label} for x, label in ROWS]
    objects = {"model": lambda: OnlyLoss(64, 10), "dataset": hpc_fl.from_torch({"a": rows}, rows)}
    with pytest.raises(ModelError, match="evaluate="):
        hpc_fl.train(config(), run_dir=tmp_path / "metric", metrics={"one": lambda *_: 1.0}, **objects)

    def evaluate(model, batches, _context):
        return {"loss": model(**next(iter(batches)))["loss"], "one": 1.0}

    result = hpc_fl.train(config(), run_dir=tmp_path / "function", evaluate=evaluate, **objects)
    assert result.metrics == {"one": 1.0}
