"""Weights that a model or a function changes, sparse optimiser state, and what an evaluation is given."""

import logging

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core import activity
from hpc_fl.errors import ModelError

X = torch.randn(80, 6, generator=torch.Generator().manual_seed(0))
TOKENS = torch.randint(30, (80, 5), generator=torch.Generator().manual_seed(0))
BASE = "rounds=2 parties=2 partition=shuffle training.batch_size=8 training.executor=loop device=cpu"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"
PLAIN_SGD = "training.optimizer={name: SGD, lr: 0.1, momentum: 0}"
MOMENTUM = "training.optimizer={name: SGD, lr: 0.1, momentum: 0.9, nesterov: true}"


def arrays(x, y):
    return hpc_fl.from_arrays("mine", x[:64].numpy(), y[:64].numpy(), x[64:].numpy(), y[64:].numpy())


POINTS = arrays(X, (X[:, 0] > 0).long())
LINE = arrays(X, X[:, :2].contiguous())
TEXTS = arrays(TOKENS, TOKENS[:, 0] % 2)


def train(folder, *settings, ranks=1, model=lambda: nn.Linear(6, 2), dataset=POINTS, **more):
    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
    more |= {"model": model, "dataset": dataset, "run_dir": folder}
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **more), 120)[0]


def assert_same_weights(result, expected, atol=0):
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=atol)


def tune(model, x, y):
    """Return the loss before and after some steps."""
    before = cross_entropy(model(x), y).item()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with torch.enable_grad():
        for _ in range(20):
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
    return {"loss": before, "tuned": cross_entropy(model(x), y).item()}


def test_an_evaluation_under_autocast_scores_the_weights_that_it_has_tuned(tmp_path):
    def evaluate(model, batches, _context):
        x, y = next(iter(batches))
        assert model(x).dtype == torch.bfloat16
        return tune(model, x, y)

    result = train(tmp_path, "training.autocast=bfloat16", evaluate=evaluate)
    assert result.metrics["tuned"] < result.loss / 2


class MaxNorm(nn.Linear):
    """Assigns to its weight in each pass, with a limit that is never reached."""

    def forward(self, x):
        self.weight.data = torch.renorm(self.weight.data, 2, 0, 100.0)
        return super().forward(x)


@pytest.mark.parametrize(
    "setting",
    [
        "training.executor=auto",
        "training.clip_norm=1",
        "training.solver=svrg",
        "training.solver={name: cocoa, l2: 0.1}",
        "training.optimizer={name: LBFGS, lr: 0.1, max_iter: 2}",
    ],
)
def test_an_assignment_to_data_trains_like_the_plain_layer(tmp_path, setting):
    task = "model=logistic", setting, "training.loss=mse"
    result = train(tmp_path / "assigns", *task, dataset=LINE, model=lambda: MaxNorm(6, 2))
    assert_same_weights(result, train(tmp_path / "plain", *task, dataset=LINE), atol=1e-6)


@pytest.mark.parametrize("executor", ["hogwild", "vmap"])
def test_executors_that_would_lose_an_assignment_to_data_refuse_it(tmp_path, executor):
    with pytest.raises(ModelError, match=r"training\.executor: loop"):
        train(tmp_path, PLAIN_SGD, f"training.executor={executor}", model=lambda: MaxNorm(6, 2))


def test_dp_sgd_trains_a_max_norm_layer_and_refuses_to_store_samples_through_data(tmp_path):
    class Stores(nn.Linear):
        def forward(self, x):
            if self.training:
                self.weight.data = self.weight.data + 0.01 * x.detach().mean(0)
            return super().forward(x)

    private = "training.dp={norm: 1.0, multiplier: 0.1}", "training.optimizer={name: SGD, lr: 0.5}"
    result = train(tmp_path / "limits", *private, model=lambda: MaxNorm(6, 2))
    assert result.loss < result.initial_scores.loss
    with pytest.raises(ModelError, match="changes the parameter weight outside the noise"):
        train(tmp_path / "stores", *private, model=lambda: Stores(6, 2))


def test_dp_sgd_keeps_a_limit_that_the_weights_reach(tmp_path):
    class Limited(nn.Linear):
        def forward(self, x):
            self.weight.data = torch.renorm(self.weight.data, 2, 0, 0.1)
            return super().forward(x)

    private = "training.dp={norm: 1.0, multiplier: 0.01}", PLAIN_SGD
    result = train(tmp_path, *private, "training.epochs=10", model=lambda: Limited(6, 2))
    assert result.model.weight.norm(dim=1).max() < 0.25  # One more step follows the last projection.


def sparse_model(sparse=True):
    return nn.Sequential(nn.Embedding(30, 4, sparse=sparse), nn.Flatten(), nn.Linear(20, 2))


def keeps_momentum(model, batches, context):
    optimizer = context.optimizer(model.parameters())
    if context.state:
        optimizer.load_state_dict(context.state["optimizer"])
    for x, y in batches:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    context.state["optimizer"] = optimizer.state_dict()


@pytest.mark.parametrize(
    ("setting", "local"),
    [("strategy=diloco", None), ("training.keep_optimizer=true", None), ("strategy=fedavg", keeps_momentum)],
)
def test_sparse_momentum_is_saved_and_resumes_exactly(tmp_path, setting, local):
    settings = setting, MOMENTUM, "training.steps=3", "rounds=3"
    task = {"dataset": TEXTS, "local": local, "model": sparse_model}
    whole = train(tmp_path / "whole", *settings, **task)
    train(tmp_path / "parts", *settings, "rounds=2", **task)
    assert_same_weights(train(tmp_path / "parts", *settings, resume=True, ranks=2, **task), whole, atol=1e-6)
    train(tmp_path / "exact", *settings, "rounds=1", **task)
    assert_same_weights(train(tmp_path / "exact", *settings, resume=True, **task), whole)
    dense = train(tmp_path / "dense", *settings, **task | {"model": lambda: sparse_model(sparse=False)})
    assert_same_weights(whole, dense, atol=1e-5)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("setting", "local"), [("training.keep_optimizer=true", None), ("strategy=fedavg", keeps_momentum)]
)
def test_saved_sparse_momentum_stops_growing_and_ignores_the_checkpoints(tmp_path, setting, local):
    def trained(every):
        settings = setting, MOMENTUM, "rounds=3", f"checkpoint.every={every}"
        return train(tmp_path / str(every), *settings, dataset=TEXTS, local=local, model=sparse_model)

    often = trained(every=1)
    sizes = [file.stat().st_size for file in often.run_dir.glob("checkpoints/*/parties-*")]
    assert len(sizes) > 1
    assert len(set(sizes)) == 1
    assert_same_weights(often, trained(every=3))


@pytest.mark.parametrize("settings", [[], ["evaluate={monitor: wer, mode: min}"], ["exchange.topology=ring"]])
def test_a_resume_does_not_evaluate_the_untrained_model(tmp_path, settings):
    rounds = []

    def evaluate(_model, _batches, context):
        assert activity.is_evaluating()
        rounds.append(context.round)
        return {"loss": 1 / (1 + context.round), "accuracy": 0.5, "wer": 0.25}

    first = train(tmp_path, *settings, "rounds=1", ranks=2, evaluate=evaluate)
    rounds.clear()
    resumed = train(tmp_path, *settings, "stop.accuracy=0.9", ranks=2, evaluate=evaluate, resume=True)
    assert set(rounds) == {2}
    assert resumed.initial_scores.record() == first.initial_scores.record()


def test_a_resume_may_monitor_a_score_that_the_function_did_not_return_before(tmp_path):
    train(tmp_path, "rounds=1", evaluate=lambda *_: {"loss": 1})
    watched = "evaluate={monitor: wer, mode: min}"
    result = train(tmp_path, watched, evaluate=lambda *_: {"loss": 1, "wer": 0.25}, resume=True)
    assert result.metrics == {"wer": 0.25}


@pytest.mark.parametrize("has_tokens", [True, False])
@pytest.mark.usefixtures("silent")
def test_the_run_says_once_that_a_metric_gets_flattened_tokens(tmp_path, caplog, has_tokens):
    task = {}
    if has_tokens:
        samples = list(zip(TOKENS, TOKENS % 3, strict=True))
        task = {
            "dataset": hpc_fl.from_torch(samples[:64], samples[64:]),
            "model": lambda: nn.Embedding(30, 3),
        }
    with caplog.at_level(logging.INFO, "hpc_fl"):
        train(tmp_path, metrics={"rows": lambda _, labels: len(labels)}, **task)
    notices = [message for message in caplog.messages if "flattened tokens" in message]
    assert len(notices) == has_tokens
    assert all("evaluate=" in notice for notice in notices)
