"""The parties' own models get the user's metrics, and judge a personalised run."""

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn
from torch.utils.data import TensorDataset
from torchmetrics.classification import MulticlassAccuracy

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError

HEADS = {"training": {"personal": ["2.*"], "batch_size": 30, "optimizer": {"lr": 0.5}}}
KINDS = {
    "heads": HEADS,
    "ditto": {"strategy": "ditto", "training": {"batch_size": 30, "optimizer": {"lr": 0.5}}},
    "gossip": {"exchange": {"topology": "ring"}, "parties": 4},
}
NOISY = {"training": HEADS["training"] | {"dp": {"norm": 1.0, "multiplier": 1.0}}}


def samples(site, seed):
    """Each site numbers the classes differently, so that no one model fits all."""
    generator = torch.Generator().manual_seed(10 * seed + site)
    y = torch.randint(3, (60,), generator=generator)
    return TensorDataset(torch.randn(60, 8, generator=generator) + 3 * torch.eye(8)[y], (y + site) % 3)


def hits(logits, labels):
    return (logits.argmax(-1) == labels).double().mean()


def network():
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 3))


def train(folder, ranks=1, *, shared_test=False, metrics=None, **changes):
    config = hpc_fl.make_config({"rounds": 4, "telemetry": QUIET, **changes})

    def rank(transport):
        sites = [transport.rank] if config.data.local else range(4)
        test = samples(0, 1) if shared_test else {site: samples(site, 1) for site in sites}
        dataset = hpc_fl.from_torch({site: samples(site, 0) for site in sites}, test)
        own_folder = folder / str(transport.rank) if config.data.local else folder
        options = {"metrics": metrics or {"hits": hits}, "transport": transport, "resume": True}
        return hpc_fl.train(config, model=network, dataset=dataset, run_dir=own_folder, **options)

    return run_ranks(ranks, rank)[0]


def monitored(result):
    manifest = max((result.run_dir / "checkpoints").glob("round-*")) / "manifest.json"
    return "own_" in manifest.read_text().partition('"monitor"')[2][:40]


@pytest.mark.parametrize(("kind", "ranks"), [("heads", 1), ("heads", 3), ("ditto", 2), ("gossip", 3)])
def test_a_metric_of_the_own_models_equals_their_accuracy_on_their_own_tests(kind, ranks, tmp_path):
    result = train(tmp_path, ranks, **KINDS[kind])
    record = read_jsonl(tmp_path / "metrics.jsonl")[-1]
    assert result.own_metrics["hits"] == record["own_metrics"]["hits"]
    assert record["own_metrics"]["hits"] == pytest.approx(record["party_accuracy"]["mean"])
    assert record["own_accuracy"] == pytest.approx(record["party_accuracy"]["mean"])
    assert record["metrics"]["hits"] == pytest.approx(record["accuracy"])
    assert monitored(result) == (kind != "gossip")


@pytest.mark.parametrize("kind", ["heads", "gossip"])
def test_on_a_shared_test_set_the_own_models_metrics_are_averaged(kind, tmp_path):
    one, three = (train(tmp_path / str(n), n, shared_test=True, **KINDS[kind]).outcome.scores for n in (1, 3))
    assert three.own_metrics["hits"] == pytest.approx(three.own_accuracy)
    assert three.own_loss == pytest.approx(one.own_loss, rel=1e-4)
    assert three.own_loss != pytest.approx(three.loss, rel=1e-4)
    if kind == "gossip":
        assert three.own_metrics["hits"] == pytest.approx(three.model_accuracy["mean"])


@pytest.mark.parametrize(
    ("changes", "reached"),
    [
        ({"stop": {"accuracy": 0.8}}, "own_accuracy"),
        ({"stop": {"score": 0.8}, "evaluate": {"monitor": "own_hits", "mode": "max"}}, "own_hits"),
        ({"stop": {"accuracy": 0.8}, "evaluate": {"monitor": "accuracy"}}, ""),
    ],
)
def test_a_personalised_run_stops_at_a_target_that_only_its_own_models_reach(changes, reached, tmp_path):
    outcome = train(tmp_path, 2, rounds=12, **HEADS, **changes).outcome
    assert outcome.scores.accuracy < 0.6
    assert (outcome.reached or "").partition(" ")[0] == reached


def test_under_noise_the_own_models_choose_no_round(tmp_path):
    assert not monitored(train(tmp_path / "default", **NOISY))
    with pytest.raises(ConfigError, match="would void epsilon"):
        train(tmp_path / "asked", evaluate={"monitor": "own_loss"}, **NOISY)


def test_sites_add_the_scores_of_their_own_models_only_under_masks(tmp_path):
    options = {"metrics": {"hits": MulticlassAccuracy(3, average="micro")}, "data": {"local": True}, **HEADS}
    plain = train(tmp_path / "plain", 4, **options).outcome.scores
    masked = train(tmp_path / "masked", 4, exchange={"secure": {}}, **options).outcome.scores
    assert masked.own_metrics["hits"] == pytest.approx(plain.party_accuracy["mean"], abs=0.01)
    first = read_jsonl(tmp_path / "masked" / "0" / "metrics.jsonl")[0]
    assert {"own_metrics", "party_accuracy", "by_party"} & first.keys() == {"own_metrics"}


def test_a_metric_that_fails_only_for_the_own_models_does_not_end_the_run(tmp_path, caplog):
    calls = []

    def fragile(logits, labels):
        calls.append(None)
        assert len(calls) != 3, "the trial and the mean model come first"
        return hits(logits, labels)

    result = train(tmp_path, metrics={"hits": fragile}, **HEADS)
    assert (result.own_metrics, list(result.metrics)) == ({}, ["hits"])
    assert "not recorded for the parties' own models" in caplog.text
