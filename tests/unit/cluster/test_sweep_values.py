"""A sweep passes its values on as they were written, and finds its runs by them."""

import shlex
from datetime import date

import pytest
import yaml

from hpc_fl.cluster.slurm.script import SETTINGS
from hpc_fl.cluster.slurm.sweep import read_sweep
from hpc_fl.cluster.slurm.sweep_folder import plan_sweep
from hpc_fl.config import load_config

COMMON = ["data=breast_cancer", "model=mine:net", "model.args.limit=.nan"]
SWEEP = read_sweep(shlex.quote("model.args.x={0: 1.0},{'0': 1.0},['1234e56'],2026-01-02"))


def store(folder, runs):
    for run in runs:
        (folder / run.name).mkdir()
        (folder / run.name / SETTINGS).write_text(run.settings)


@pytest.fixture(autouse=True)
def _no_checks(monkeypatch):
    monkeypatch.setattr("hpc_fl.cluster.slurm.sweep_folder.check_run", lambda *_, **__: None)


def test_each_run_gets_its_value_and_is_found_again(tmp_path):
    runs = plan_sweep(SWEEP, None, COMMON, None, resume=False)
    store(tmp_path, runs)
    values = [load_config(tmp_path / run.name / SETTINGS).model.args["x"] for run in runs]
    assert values == [{0: 1.0}, {"0": 1.0}, ["1234e56"], date(2026, 1, 2)]
    again = plan_sweep(SWEEP, None, [*COMMON, "rounds=99"], tmp_path, resume=True)
    assert [run.name for run in again] == [run.name for run in runs]
    assert [yaml.safe_load(run.settings)["model"]["args"]["x"] for run in again] == values


def test_an_older_run_is_found_by_the_values_that_it_has_stored(tmp_path):
    sweep = read_sweep("seed=0,1")
    common = [*COMMON, "model.args.x={0: 1.0, revision: '1234e56'}"]
    runs = plan_sweep(sweep, None, common, None, resume=False)
    store(tmp_path, runs)
    for run in runs:
        tree = yaml.safe_load(run.settings)
        del tree["training"]["reset_attributes"]
        tree["model"]["args"] = {"limit": None, "x": {"0": 1.0, "revision": "1234e56"}}
        (tmp_path / run.name / SETTINGS).write_text(yaml.safe_dump(tree))
    again = plan_sweep(sweep, None, common, tmp_path, resume=False)
    assert [run.name for run in again] == [run.name for run in runs]
    assert again[0].config.model.args["x"] == {"0": 1.0, "revision": 1.234e59}


@pytest.mark.parametrize(
    ("axis", "values"),
    [
        ('model.args.x="1234e56",\'007\',7,"null"', ["1234e56", "007", 7, "null"]),
        ('model.args.x="{a: 1}","{a: 2}"', [{"a": 1}, {"a": 2}]),
        ("'model.args.x=\"1\",2'", ["1", 2]),
    ],
)
def test_quotes_make_text_unless_they_hold_a_word_together(axis, values):
    tasks = read_sweep(f"seed=0 {axis} %2").tasks
    assert [load_config(None, [*COMMON, *task.settings]).model.args["x"] for task in tasks] == values
