"""One site's NaN metric is left out of the mean, and its NaN updates end the run."""

import math

import pytest
import torch
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import layout
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import HpcFlError
from hpc_fl.privacy.statistics import statistics_sum
from hpc_fl.training.evaluation.user_metrics import UserMetrics

ROWS = [(torch.eye(2)[i % 2], i % 2) for i in range(12)]
SITES = {"north": ROWS, "south": ROWS[:4], "west": ROWS[:8]}


def train(folder, *settings, sites=SITES, **options):
    tree = {"rounds": 6, "telemetry": {"report": False, "tensorboard": False}}
    return hpc_fl.train(
        hpc_fl.make_config(tree, settings),
        model=lambda: nn.Linear(2, 2),
        dataset=hpc_fl.from_torch(sites, SITES),
        run_dir=folder,
        **options,
    )


def scores_of(_model, _batches, context):
    auc = {"north": 0.9, "south": 0.5, "west": math.nan}[context.name]
    return {"loss": 1.0, "accuracy": auc, "auc": auc, "never": math.nan}


def test_a_sites_nan_metric_is_left_out_and_the_site_is_named_once(tmp_path, caplog):
    result = train(tmp_path, "rounds=2", evaluate=scores_of, local=scores_of)
    record = read_jsonl(tmp_path / "metrics.jsonl")[-1]
    means = result.accuracy, result.metrics["auc"], record["train_metrics"]["auc"]
    assert means == pytest.approx([(12 * 0.9 + 4 * 0.5) / 16] * 3)
    assert math.isnan(result.metrics["never"])
    assert caplog.text.count("'auc' of party west") == 2  # once in training, and once in evaluation
    assert "'auc' of party north" not in caplog.text


def test_a_sites_nan_loss_is_never_left_out(tmp_path):
    def evaluate(_model, _batches, context):
        return {"loss": math.nan if context.name == "west" else 1.0}

    assert math.isnan(train(tmp_path, "rounds=1", evaluate=evaluate).loss)


class Mean:
    summable = ("total", "count")

    def __init__(self):
        self.total = self.count = 0.0

    def update(self, outputs, _targets):
        self.total += float(outputs.sum())
        self.count += len(outputs)

    def compute(self):
        return self.total / max(self.count, 1)


class Total(Mean):
    summable = ("total",)


@pytest.mark.parametrize(
    ("metric", "values", "expected"),
    [(Mean, [math.nan, 1.0, 2.0], 1.5), (Mean, [math.nan] * 3, math.nan), (Total, [0.0] * 3, 0.0)],
)
def test_a_site_leaves_a_nan_state_out_of_a_masked_sum(metric, values, expected, caplog):
    def on_rank(transport):
        metrics = UserMetrics({"m": metric()}, transport, Ledger(), statistics_sum(transport, secure=True))
        metrics.site = f"site {transport.rank}"
        metrics.observe(torch.tensor([values[transport.rank]]), torch.zeros(1))
        return metrics.compute()["m"]

    assert run_ranks(3, on_rank) == pytest.approx([expected] * 3, nan_ok=True)
    assert len(caplog.records) == sum(map(math.isnan, values))


NOISE = "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]"
SPOILT = SITES | {"south": [*ROWS[:3], (torch.tensor([math.nan, 0.0]), 1)]}


@pytest.mark.parametrize("settings", [[], ["exchange.topology=ring"], ["exchange.codec=fourbit"]])
def test_a_party_that_is_never_finite_ends_the_run_after_a_checkpoint(settings, tmp_path):
    with pytest.raises(HpcFlError, match=r"update or loss of party south .* 3 times.*non_finite_parties"):
        train(tmp_path, *settings, sites=SPOILT)
    assert layout.rounds(tmp_path / "checkpoints") == [3]
    result = train(tmp_path, *settings, "accept=[non_finite_parties]", sites=SPOILT, resume=True)
    assert result.outcome.rounds_done == 6


def test_only_the_partys_own_rounds_count_and_a_resume_keeps_the_count(tmp_path):
    settings = ["cohort={name: uniform, size: 2}", "max_failed_rounds=8"]
    train(tmp_path, *settings, "rounds=7", sites=SPOILT)
    with pytest.raises(HpcFlError, match="south"):
        train(tmp_path, *settings, "rounds=40", sites=SPOILT, resume=True)
    drawn = [1 in record["cohort"] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert (sum(drawn), drawn[-1], all(drawn)) == (8, True, False)


def test_a_finite_update_starts_the_count_again(tmp_path):
    def local(model, _batches, context):
        if context.name == "south" and context.round % 3:
            nn.init.constant_(model.bias, math.nan)

    assert train(tmp_path, local=local).outcome.rounds_done == 6


@pytest.mark.parametrize(
    ("sites", "settings"),
    [
        (SITES, ["simulate.attack=nan"]),
        (SPOILT, [NOISE, "strategy.weighting=equal"]),
        (SPOILT, ["max_failed_rounds=null"]),
    ],
)
def test_attacks_and_differential_privacy_are_exempt(sites, settings, tmp_path):
    assert train(tmp_path, *settings, sites=sites).outcome.rounds_done == 6
