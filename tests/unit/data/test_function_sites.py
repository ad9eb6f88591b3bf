"""The sites that a data function returns keep their names."""

import json

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.checkpoint.model_file import find_checkpoint, read_party
from hpc_fl.data import ArraySource, Dataset, LocalData, LocalParty
from hpc_fl.engine.assemble.data import party_data
from hpc_fl.engine.report.groups import read_groups

X = np.random.default_rng(0).normal(size=(2, 12, 3)).astype(np.float32)
Y = (X.sum(-1) > 0).astype(np.int64)
NAMES = ("south", "north")
SETTINGS = {
    "rounds": 1,
    "training": {"epochs": 1, "batch_size": None, "executor": "loop"},
    "telemetry": {"progress": False, "report": False, "tensorboard": False},
}


def tuples(names=NAMES):
    return {name: (x[:8], y[:8], x[8:], y[8:]) for name, x, y in zip(names, X, Y, strict=True)}


def data_sets():
    return {name: hpc_fl.from_arrays(name, *arrays) for name, arrays in tuples().items()}


def torch_data_sets():
    sites = {}
    for name, arrays in tuples().items():
        x, y, x_test, y_test = map(torch.from_numpy, arrays)
        sites[name] = hpc_fl.from_torch(TensorDataset(x, y), TensorDataset(x_test, y_test), on_demand=True)
    return sites


def local_data():
    return LocalData(
        "mine", {name: LocalParty(site.train, site.test) for name, site in data_sets().items()}, 2
    )


def named_groups():
    train = ArraySource(X[:, :8].reshape(16, 3), Y[:, :8].ravel(), np.repeat([0, 1], 8))
    return Dataset("mine", train, ArraySource(X[0, 8:], Y[0, 8:]), 2, group_names=NAMES)


def make_model():
    model = nn.Linear(3, 2)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return model


def train(data, folder, *settings):
    config = hpc_fl.make_config(SETTINGS, settings)
    return hpc_fl.train(config, model=make_model, dataset=data, run_dir=folder, resume=True)


def after_one_step(site):
    """Return the model of the site at this position after a round, by plain PyTorch."""
    model = make_model()
    nn.functional.cross_entropy(model(torch.tensor(X[site, :8])), torch.tensor(Y[site, :8])).backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    return model


def assert_first_site_counts_thrice(result):
    expected = (3 * after_one_step(0).weight + after_one_step(1).weight) / 4
    torch.testing.assert_close(result.model.weight, expected)


def last_record(folder):
    return json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])


@pytest.mark.parametrize("data", [tuples, data_sets, torch_data_sets, local_data, named_groups])
def test_sites_are_weighted_scored_and_exported_by_name(data, tmp_path):
    result = train(data, tmp_path, "strategy.weighting={north: 1, south: 3}", "training.personal=[bias]")
    assert_first_site_counts_thrice(result)
    assert last_record(tmp_path)["by_party"].keys() == set(NAMES)
    for site, name in enumerate(NAMES):
        exported = read_party(find_checkpoint(tmp_path), name)
        torch.testing.assert_close(exported["bias"], after_one_step(site).bias)


def test_named_sites_are_still_weighted_by_id(tmp_path):
    assert_first_site_counts_thrice(train(tuples, tmp_path, "strategy.weighting={0: 3, 1: 1}"))


def test_a_number_is_a_sites_name_before_it_is_an_id(tmp_path):
    result = train(tuples([1, 0]), tmp_path, "strategy.weighting={1: 3, 0: 1}", "training.personal=[bias]")
    assert_first_site_counts_thrice(result)
    torch.testing.assert_close(read_party(find_checkpoint(tmp_path), "1")["bias"], after_one_step(0).bias)


def test_pooled_sites_name_no_party(tmp_path):
    train(tuples, tmp_path, "partition=shuffle", "parties=2")
    assert "by_party" not in last_record(tmp_path)


def test_a_private_run_weights_by_name_and_records_none(tmp_path):
    settings = ["exchange.secure={}", "strategy.weighting={north: 1, south: 3, west: 1}"]
    train(tuples() | {"west": tuples()["north"]}, tmp_path, *settings)
    assert "by_party" not in last_record(tmp_path)
    assert "north" not in (find_checkpoint(tmp_path) / "manifest.json").read_text()


def test_a_run_that_began_without_names_keeps_its_weights_by_id_and_gains_the_names(tmp_path, monkeypatch):
    weights = "strategy.weighting={0: 3, 1: 1}"
    with monkeypatch.context() as patch:
        patch.setattr(party_data, "_with_named_groups", lambda _config, dataset, _before: dataset)
        train(tuples([1, 0]), tmp_path / "old", weights)
    versions = tmp_path / "old" / "versions.json"
    versions.write_text(json.dumps(json.loads(versions.read_text()) | {"format": 14}))

    resumed = train(tuples([1, 0]), tmp_path / "old", weights, "rounds=2")
    whole = train(tuples, tmp_path / "whole", weights, "rounds=2")
    assert torch.equal(resumed.model.weight, whole.model.weight)
    assert last_record(tmp_path / "old")["by_party"].keys() == {"0", "1"}


def named_torch_parties():
    sites = {name: TensorDataset(*map(torch.from_numpy, arrays[:2])) for name, arrays in tuples().items()}
    return hpc_fl.from_torch(sites, sites["north"])


@pytest.mark.parametrize("setting", ["partition.alpha=0.1", "parties=3"])
def test_a_division_that_cannot_apply_to_named_parties_is_refused(setting, tmp_path):
    def configured(*settings):
        return hpc_fl.make_config(
            SETTINGS | {"data": f"{__name__}:named_torch_parties", "model": "mlp"}, settings
        )

    with pytest.raises(hpc_fl.errors.ConfigError, match="set partition=natural parties=2"):
        hpc_fl.train(configured(setting), run_dir=tmp_path / "refused")
    hpc_fl.train(configured("partition=natural", "parties=2"), run_dir=tmp_path / "advised")
    first = hpc_fl.train(configured(), run_dir=tmp_path / "first")
    again = hpc_fl.train(hpc_fl.load_config(tmp_path / "first" / "config.yaml"), run_dir=tmp_path / "again")
    assert again.loss == first.loss


def test_compare_names_the_division_and_the_weights_that_have_applied(tmp_path):
    train(named_torch_parties, tmp_path / "named", "strategy.weighting={south: 1, north: 3}")
    train(tuples, tmp_path / "pooled", "partition=shuffle")
    named, pooled = read_groups([tmp_path])
    assert (named.shown("partition"), pooled.shown("partition")) == ("natural", "shuffle")
    assert ("north: 3" in named.shown("strategy.weighting"), pooled.shown("strategy.weighting")) == (
        True,
        "samples",
    )
