"""A bare name keeps the file's keys, and a run says which keys another name drops."""

import pytest
import torch
import yaml
from laws.training_laws import config as tiny_run
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.cli.sweep import load_runs
from hpc_fl.cluster.slurm.sweep import read_sweep
from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import load_config, make_config, torch_names
from hpc_fl.config.surprises import setting_warnings
from hpc_fl.config.training import Optimizer, OptimizerRest

STUDY = {
    "data": {"name": "synthetic", "samples": 77},
    "model": {"name": "mine:network", "args": {"width": 3}},
    "partition": {"alpha": 0.05},
    "strategy": {"name": "fedprox", "mu": 0.5},
    "exchange": {"codec": {"name": "topk", "ratio": 0.2}},
    "training": {"optimizer": {"name": "AdamW", "lr": 0.003}, "schedule": {"name": "StepLR", "step_size": 2}},
}


def warnings_of(tree, *overrides):
    return "\n".join(setting_warnings(make_config(tree, overrides)))


@pytest.mark.parametrize(
    "name",
    [
        "data=synthetic", "model=mine:network", "partition=dirichlet", "strategy=fedprox",
        "exchange.codec=topk", "training.optimizer=AdamW", "training.schedule=StepLR",
    ],
)  # fmt: skip
def test_naming_the_files_component_changes_nothing(name):
    assert make_config(STUDY, [name]) == make_config(STUDY)
    assert not warnings_of(STUDY, name)


def test_naming_the_optimiser_of_the_digits_example_changes_nothing():
    assert load_config(None, ["training.optimizer=SGD"]) == load_config()


@pytest.mark.parametrize("key", ["training.optimizer", "training.optimizer.name"])
def test_another_name_lists_the_keys_that_are_not_set_again(key):
    assert "drops training.optimizer.lr=0.003" in warnings_of(STUDY, f"{key}=SGD")
    assert not warnings_of(STUDY, f"{key}=SGD", "training.optimizer.lr=0.2")


@pytest.mark.parametrize(
    "names", ["training.optimizer=Adam", "training.optimizer=SGD training.executor=hogwild"]
)
def test_a_name_replaces_only_the_section_whose_keys_do_not_fit(names):
    tree = {"training": {"optimizer": {"momentum": 0.9}}, "partition": {"alpha": 0.05}}
    found = make_config(tree, [*names.split(), "partition=dirichlet"])
    assert found.training.optimizer.options() == {"lr": 0.001 if "Adam" in names else 0.1}
    assert found.partition.alpha == 0.05
    assert "drops training.optimizer.momentum=0.9" in found.origin.warnings[0]


def test_a_sweep_keeps_the_files_keys_and_lists_each_loss_once(tmp_path, capsys):
    (file := tmp_path / "study.yaml").write_text(yaml.safe_dump(STUDY))
    runs = load_runs(read_sweep("seed=0,1 training.optimizer=AdamW,Adam"), [str(file)], None, resume=False)
    assert [run.config.training.optimizer.lr for run in runs] == [0.003, 0.001] * 2
    assert capsys.readouterr().err.count("Adam drops training.optimizer.lr=0.003") == 1
    assert "drops strategy.mu=0.5" in CliRunner().invoke(app, ["config", str(file), "strategy=fedavg"]).stderr


@pytest.mark.parametrize("name", sorted(torch_names._optimizers().keys() - {"SGD"}))
def test_an_optimiser_without_a_rate_has_torchs_own(name):
    rate = getattr(torch.optim, name)([torch.zeros(1, 1)]).defaults["lr"]
    assert load_config(None, [f"training.optimizer={name}"]).training.optimizer.lr == rate
    assert Optimizer(name=name).lr == OptimizerRest(name=name).lr == rate
    assert Optimizer(name=name, lr=0.1).lr == 0.1
    assert not warnings_of({}, f"training.optimizer={name}")


def test_a_run_records_the_keys_that_were_dropped(tmp_path):
    config = make_config(tiny_run(rounds=1).model_dump(mode="json"), ["model=logistic"])
    hpc_fl.train(config, transport=solo(), run_dir=tmp_path)
    assert "warning: model=logistic drops model.hidden=[7]" in (tmp_path / "events.jsonl").read_text()
