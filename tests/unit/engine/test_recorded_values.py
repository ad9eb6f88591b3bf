"""A record's scores and sizes do not depend on how the ranks divide the work."""

import json
from functools import partial

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks

X = torch.randn(41, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long() + (X[:, 1] > 0).long()
POOLED = hpc_fl.from_arrays("rows", X, Y, X, Y)


def linear():
    model = nn.Linear(3, 3)
    nn.init.eye_(model.weight)
    nn.init.zeros_(model.bias)
    return model


def train(dataset, folder, *settings, model=linear, **arguments):
    config = hpc_fl.make_config({"rounds": 1, "training": {"executor": "loop"}, "telemetry": QUIET}, settings)
    return hpc_fl.train(config, model=model, dataset=dataset, run_dir=folder, **arguments)


class Summing(nn.Linear):
    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": nn.functional.cross_entropy(logits, labels, reduction="sum"), "logits": logits}


@pytest.mark.every_case
@pytest.mark.parametrize("test_sets", ["shared", "of the parties"])
@pytest.mark.parametrize("loss", ["criterion", "the model's own"])
def test_a_summed_loss_scores_the_same_on_any_number_of_ranks(loss, test_sets, tmp_path):
    def scored(ranks):
        parts = {
            name: (X[rows], Y[rows]) * 2 for name, rows in zip("abc", torch.arange(41).split(14), strict=True)
        }
        data = POOLED if test_sets == "shared" else parts
        arguments = {"loss": nn.CrossEntropyLoss(reduction="sum")}
        if loss != "criterion":
            models = [Summing(3, 3) for _ in range(ranks)]
            for model in models:
                model.load_state_dict(linear().state_dict())
            arguments = {"model": models.pop}
        settings = [
            "training.optimizer.lr=0.01",
            "evaluate.batch_size=9",
            *["parties=3"] * (test_sets == "shared"),
        ]
        folder = tmp_path / str(ranks)
        return run_ranks(ranks, lambda own: train(data, folder, *settings, transport=own, **arguments))[
            0
        ].loss

    assert [scored(2), scored(3)] == pytest.approx([scored(1)] * 2)


@pytest.mark.parametrize(
    ("settings", "ratios"),
    [
        (["exchange.codec=fourbit"], [1 / 7.5] * 2),
        (["exchange.codec=onebit", "exchange.warmup=1"], [1, 1 / 30]),
        (["exchange.codec=fp16"], [0.5] * 2),
    ],
)
def test_the_record_has_the_ratio_of_a_sum_that_is_encoded(settings, ratios, tmp_path):
    def model():
        return nn.Sequential(nn.Linear(3, 128), nn.Linear(128, 512), nn.Linear(512, 3))

    settings = [*settings, "rounds=2", "parties=3", "training.optimizer.lr=0.01"]
    run_ranks(2, lambda own: train(POOLED, tmp_path, *settings, model=model, transport=own))
    records = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert [record["payload_ratio"] for record in records] == pytest.approx(ratios, abs=0.02)


@pytest.mark.every_case
def test_an_ensembles_summed_loss_is_the_same_on_any_number_of_ranks(tmp_path):
    def scored(ranks):
        settings = ["strategy=ensemble", "parties=3", "training.optimizer.lr=0.01"]
        run = partial(
            train, POOLED, tmp_path / str(ranks), *settings, loss=nn.CrossEntropyLoss(reduction="sum")
        )
        return run_ranks(ranks, lambda transport: run(transport=transport))[0].loss

    assert scored(2) == pytest.approx(scored(1))
