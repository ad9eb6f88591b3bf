"""A vertical run clips and noises every party's activations, wherever it is hosted, and claims no epsilon."""

import json

import numpy as np
import pytest
import torch

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.rounds.vertical import VerticalRounds
from hpc_fl.errors import ConfigError

QUIET = {"progress": False, "tensorboard": False, "report": False}
CLIP = {"name": "clip", "norm": 0.5}
NOISE = {"name": "noise", "multiplier": 4.0, "where": "local"}


def run(path, ranks, transforms, scale=0.0, **more):
    """Train three parties. The label owner's only feature is 0, and the others' are ``scale``."""
    tree = {"rounds": 1, "parties": 3, "partition": "vertical", "model": "logistic", **more}
    tree |= {"telemetry": QUIET, "accept": ["noise_without_guarantee"]}
    tree |= {"exchange": {"transforms": transforms}, "training": {"batch_size": None, "epochs": 1}}
    config = hpc_fl.make_config(tree)
    x = np.full((2000, 3), scale, "f")
    y = np.arange(2000) % 2
    dataset = hpc_fl.from_arrays("constant", x, y, x, y)
    x[:, hpc_fl.engine.assemble.make_partition(config, dataset).columns[0]] = 0
    run_ranks(ranks, lambda one: hpc_fl.train(config, dataset=dataset, transport=one, run_dir=path))


@pytest.fixture
def sums(monkeypatch):
    """The summed activations that the label owner gets, in training and in evaluation."""
    seen = []
    top = VerticalRounds._top_outputs
    monkeypatch.setattr(
        VerticalRounds, "_top_outputs", lambda self, x: top(self, seen.append(x.detach()) or x)
    )
    return seen


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_each_party_adds_its_noise_on_any_number_of_ranks_and_no_epsilon_is_reported(tmp_path, sums, ranks):
    run(tmp_path, ranks, [CLIP, NOISE])
    assert [float(one.std()) for one in sums] == pytest.approx([2 * 2**0.5] * 2, rel=0.08)
    assert json.loads((tmp_path / "metrics.jsonl").read_text()).get("epsilon") is None
    assert "raw features" in (tmp_path / "events.jsonl").read_text()


def test_activations_are_clipped_on_the_label_owners_rank_too(tmp_path, sums):
    run(tmp_path, 1, [CLIP], scale=1000.0)
    assert 0 < torch.cat(sums).norm(dim=1).max() <= 2 * CLIP["norm"] + 1e-5


def test_a_budget_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="vertical"):
        run(tmp_path, 1, [CLIP, NOISE], privacy={"epsilon": 2})


@pytest.mark.parametrize("model", ["logistic", "towers"])
def test_a_half_precision_result_has_the_layers_of_all_ranks(tmp_path, model):
    tree = {"data": "breast_cancer", "model": model, "partition": "vertical", "parties": 2, "rounds": 1}
    tree |= {"telemetry": QUIET, "training": {"dtype": "bfloat16", "epochs": 1}}
    config = hpc_fl.make_config(tree)
    one, other = run_ranks(2, lambda rank: hpc_fl.train(config, transport=rank, run_dir=tmp_path))
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=0)
    x, y = map(torch.from_numpy, hpc_fl.data.breast_cancer().test.rows(np.arange(114)))
    assert (one.model(x.bfloat16()).argmax(1) == y).float().mean() == pytest.approx(one.accuracy, abs=0.02)
