"""The user's functions in a configuration: where they are found, what they get, and what they resume."""

import sys
from importlib import import_module
from pathlib import Path

import pytest
import torch
import yaml
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.errors import ConfigError, HpcFlError

MODULE = """
import numpy as np
from torch import nn

def data(run_config=None, seed=0):
    width = 3 if run_config is None else run_config.model.args["width"]
    x = np.random.default_rng(seed).normal(size=(24, width)).astype(np.float32)
    y = (x.sum(1) > 0).astype(np.int64)
    return x[8:], y[8:], x[:8], y[:8]

def model(width=3):
    return nn.Linear(width, 2)

def local(model, batches, context, run_config=None):
    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

def evaluate(model, batches, context, run_config):
    return {"loss": float(run_config.model.args["width"])}
"""
SHARED = """
rounds: 1
parties: 2
partition: shuffle
telemetry: {progress: false, report: false, tensorboard: false}
"""
FUNCTIONS = """
pythonpath: .
data: {name: "my_job:data"}
model: {name: "my_job:model", args: {width: 3}}
training: {local: "my_job:local"}
"""
JOB = "../code/job.yaml"


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch):
    """Write the job into one folder, and work in another, which has a module of the same name."""
    for folder in ("code", "work"):
        (tmp_path / folder).mkdir()
    (tmp_path / "code/my_job.py").write_text(MODULE)
    (tmp_path / "code/job.yaml").write_text(SHARED + FUNCTIONS)
    (tmp_path / "work/my_job.py").write_text("raise AssertionError('the wrong module')")
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    sys.modules.pop("my_job", None)


def as_new_process(tmp_path):
    sys.modules.pop("my_job", None)
    sys.path.remove(str(tmp_path / "code"))


def test_commands_find_the_module_beside_the_file_also_on_a_resume(tmp_path):
    for words in (
        ["plan", JOB],
        ["train", JOB, "--run-dir=run"],
        ["train", "--run-dir=run", "--resume", "rounds=2"],
    ):
        done = CliRunner().invoke(app, words)
        assert done.exit_code == 0, done.exception
        as_new_process(tmp_path)
    assert len(Path("run/metrics.jsonl").read_text().splitlines()) == 2


def test_train_searches_the_folder_of_a_configuration_from_python(tmp_path):
    tree = hpc_fl.load_config(JOB).model_dump() | {"pythonpath": "../code"}
    as_new_process(tmp_path)
    assert hpc_fl.train(hpc_fl.make_config(tree)).outcome.rounds_done == 1


def test_functions_get_the_configuration_with_its_overrides():
    result = hpc_fl.train(
        hpc_fl.load_config(JOB, ["model.args.width=5", "evaluate.function=my_job:evaluate"])
    )
    assert result.model.in_features == result.loss == 5


def begin_from_python(*settings):
    hpc_fl.load_config(JOB)
    job = import_module("my_job")
    config = hpc_fl.make_config(yaml.safe_load(SHARED), settings)
    hpc_fl.train(config, model=job.model, dataset=job.data(), local=job.local, run_dir="run")


def resume(*settings):
    return hpc_fl.train(hpc_fl.load_config(JOB, settings), run_dir="run", resume=True)


def test_a_run_from_python_resumes_with_its_functions_named():
    begin_from_python()
    resume("rounds=2")
    whole = hpc_fl.train(hpc_fl.load_config(JOB, ["rounds=3"]))
    assert torch.equal(resume("rounds=3").model.weight, whole.model.weight)


def test_a_named_function_must_give_the_runs_data():
    begin_from_python()
    with pytest.raises(HpcFlError, match="data"):
        resume("rounds=2", "data.args.seed=1")
    assert resume("rounds=2").outcome.rounds_done == 2


def test_a_function_that_an_object_from_python_has_replaced_does_not_take_its_place():
    begin_from_python("model=my_job:model")
    with pytest.raises(ConfigError, match="from Python"):
        resume("rounds=2")


def test_a_second_module_of_the_same_name_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "namesake", None)
    del sys.modules["namesake"]
    configs = []
    for folder in (tmp_path / "first", tmp_path / "second"):
        folder.mkdir()
        (folder / "namesake.py").write_text(MODULE)
        model = "{name: 'namesake:model', args: {width: 3}}"
        (folder / "run.yaml").write_text(f"rounds: 1\npythonpath: .\ndata: namesake:data\nmodel: {model}")
        configs.append(hpc_fl.load_config(folder / "run.yaml", ["telemetry.report=false"]))
    hpc_fl.train(configs[0], run_dir=tmp_path / "a")
    with pytest.raises(ConfigError, match=r"already imported .*first/namesake\.py"):
        hpc_fl.train(configs[1], run_dir=tmp_path / "b")
