"""Following the manual's recipes, and the errors that point to them, gives the right result."""

import json
import re
import shlex
from statistics import fmean, stdev
from types import SimpleNamespace

import pytest
import torch
import yaml
from support.jobs import ROOT
from torch import nn
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.core.flat.rules import personal_names
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.models import resnet18

SAMPLES = TensorDataset(torch.arange(8.0)[:, None], torch.arange(8) % 2)


def recipe(page, containing):
    blocks = re.findall(r"```\w+\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    return next(block for block in blocks if containing in block)


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(local, rounds, *, model=nn.Linear, callbacks=(), **training):
        quiet = {"progress": False, "report": False, "tensorboard": False}
        config = hpc_fl.make_config({"rounds": rounds, "training": training, "telemetry": quiet})
        given = {
            "model": lambda: model(1, 2),
            "dataset": hpc_fl.from_torch({0: SAMPLES, 1: SAMPLES}, SAMPLES),
        }
        hpc_fl.train(config, **given, local=local, callbacks=callbacks, run_dir="run", resume=True)

    return run


@pytest.mark.slow
def test_trainer_takes_other_samples_for_each_round_and_party(train):
    import transformers

    class Net(nn.Linear):
        def forward(self, x, labels):
            seen.update(x.flatten().tolist())
            return {"loss": nn.functional.cross_entropy(super().forward(x), labels)}

    seen = set()
    rows = [{"x": torch.tensor([row / 1000]), "labels": row % 2} for row in range(1000)]
    names = {"transformers": transformers, "texts": [rows, rows]}
    exec(recipe("train/own-loop.md", "Trainer("), names)
    train(names["local"], 2, model=Net)
    assert len(seen) > 3 * 80


def test_the_fedbn_patterns_match_exactly_the_batchnorm_layers_of_the_resnet():
    patterns = yaml.safe_load(recipe("algorithms/strategies.md", "resnet18"))["training"]["personal"]
    module = resnet18((1, 8, 8), 3, width=2)
    layers = {name.rpartition(".")[0] for name in personal_names(patterns, module)}
    assert layers == {name for name, layer in module.named_modules() if isinstance(layer, nn.BatchNorm2d)}


def test_the_rate_decays_on_a_plateau_also_across_a_resume(train):
    with pytest.raises(ConfigError, match=r"LambdaLR.*callback.*model\.md"):
        hpc_fl.make_config({"training": {"schedule": {"name": "ReduceLROnPlateau"}}})
    rates = {}

    def stand_still(_model, _batches, context):
        rates[context.round] = context.learning_rate

    for rounds in (3, 5):
        exec(
            recipe("train/model.md", "Plateau").partition("hpc_fl.train")[0],
            names := {"hpc_fl": hpc_fl},
        )
        train(stand_still, rounds, callbacks=[names["plateau"]], schedule=names["schedule"])
    assert [rates[0] / rate for rate in rates.values()] == [1, 1, 2, 4, 8]


def test_the_advice_for_a_loader_names_its_sampler_and_the_way_that_keeps_it(train):
    loader = DataLoader(SAMPLES, sampler=SubsetRandomSampler(range(1, 8)))
    seen = []
    with pytest.raises(DataError, match=r"sampler is lost.*local="):
        hpc_fl.from_torch({"a": loader}, SAMPLES)
    train(lambda *_: seen.append(tuple(int(x) for x, _ in loader)), 2)
    assert len(set(seen)) == 4
    assert {frozenset(order) for order in seen} == {frozenset(range(1, 8))}


def test_a_partition_file_and_three_seeds_give_a_latex_table_of_the_best_rounds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    split = {"north": list(range(60)), "south": list(range(60, 150))}
    (tmp_path / "split.json").write_text(json.dumps(split))
    shorter = "rounds: 3\ndevice: cpu\ntelemetry: {report: false, tensorboard: false}\n"
    (tmp_path / "paper.yaml").write_text(recipe("train/results.md", "split.json") + shorter)

    def train_here(run, _options, _variables):
        """Take the place of a sweep's process, which would import torch again."""
        hpc_fl.train(hpc_fl.load_config(run / "submitted.yaml"), run_dir=run)
        return SimpleNamespace(poll=lambda: 0, returncode=0)

    monkeypatch.setattr("hpc_fl.cli.sweep._start", train_here)
    for line in recipe("train/results.md", "runs/paper").splitlines():
        ran = CliRunner().invoke(app, shlex.split(line)[1:], catch_exceptions=False)
        assert ran.exit_code == 0, ran.output

    runs = [read_jsonl(path) for path in tmp_path.glob("runs/paper/*/metrics.jsonl")]
    assert [list(records[0]["by_party"]) for records in runs] == [list(split)] * 3
    best = [max(records, key=lambda record: record["validation_accuracy"])["accuracy"] for records in runs]
    table = (tmp_path / "table.tex").read_text()
    assert rf"{fmean(best):.4f} $\pm$ {stdev(best):.4f}" in table
    assert "chosen on validation data" in table
