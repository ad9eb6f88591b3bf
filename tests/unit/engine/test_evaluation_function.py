"""A user's function in place of the built-in evaluation."""

import csv
import random
import re
from collections import Counter
from contextvars import ContextVar

import numpy as np
import pytest
import torch
from support.local_functions import plain, score, wrecking
from torch import nn
from torch.utils.data import TensorDataset
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore
from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.sites.policy.functions import references_in

X = torch.randn(83, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
ARRAYS = hpc_fl.from_arrays("mine", X[:52].numpy(), Y[:52].numpy(), X[52:].numpy(), Y[52:].numpy())
BASE = "rounds=3 parties=3 partition=shuffle training.batch_size=8 training.executor=loop device=cpu"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"
PERSONAL = "training.personal=['*bias']"
RING = "exchange.topology=ring"


def mlp(*more):
    return nn.Sequential(nn.Linear(6, 5), *more, nn.Tanh(), nn.Linear(5, 2))


def train(folder, *settings, ranks=1, model=mlp, dataset=ARRAYS, **more):
    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
    more |= {"model": model, "dataset": dataset, "run_dir": folder}
    results = run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **more), 120)
    assert all(result.outcome.scores == results[0].outcome.scores for result in results)
    return results[0]


def assert_same_weights(result, expected):
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("ranks", "settings"),
    [
        (1, []),
        (4, ["exchange.codec=fourbit"]),
        (2, [RING]),
        (3, [RING, "exchange.codec=fourbit", "evaluate.holdout=0.25"]),
        (2, [RING, "exchange.gossip.radius=1"]),
        (2, [PERSONAL]),
        (2, [PERSONAL, "evaluate.holdout=0.25"]),
        (2, ["strategy=ditto"]),
        (2, ["strategy={name: diloco, fragments: 2}", "training.steps=4"]),
        (2, ["pace=asynchronous", "strategy={name: fedbuff, buffer: 2}", "simulate.periods=[1, 2, 3]"]),
    ],
)
def test_a_plain_function_equals_the_built_in_evaluation(tmp_path, ranks, settings):
    metrics = {"margin": lambda logits, _: (logits[:, 0] - logits[:, 1]).median()}
    expected = train(tmp_path / "built-in", *settings, ranks=ranks, metrics=metrics)
    result = train(tmp_path / "own", *settings, ranks=ranks, evaluate=score)
    assert_same_weights(result, expected)
    scores = result.outcome.scores
    records = [run.outcome.scores.record() for run in (result, expected)]
    for name in ("loss", "accuracy", "own_loss", "own_accuracy", "consensus_distance"):
        assert records[0].get(name, -1) == pytest.approx(records[1].get(name, -1), rel=1e-5), name
    assert result.metrics == pytest.approx(expected.metrics | {"round": 3}, abs=1e-6)
    assert result.initial_scores.loss == pytest.approx(expected.initial_scores.loss)
    if RING in settings:
        assert scores.model_loss == pytest.approx(expected.outcome.scores.model_loss, abs=1e-6)
    assert [record["metrics"]["round"] for record in read_jsonl(result.run_dir / "metrics.jsonl")] == [
        1,
        2,
        3,
    ]


@pytest.mark.parametrize("ranks", [1, 2, 4])
def test_each_party_test_set_gets_one_call_and_counts_by_its_samples(tmp_path, ranks):
    sizes = {"a": 3, "b": 11, "c": 20}
    parties = {name: TensorDataset(X[size:][:9], Y[size:][:9]) for name, size in sizes.items()}
    tests = {name: TensorDataset(X[-size:], Y[-size:]) for name, size in sizes.items()}
    calls = Counter()

    def evaluate(model, batches, context):
        calls[context.round, context.party, sum(len(y) for _, y in batches)] += 1
        assert len(batches) == len(list(batches))
        return score(model, batches, context)

    result = train(tmp_path, ranks=ranks, dataset=hpc_fl.from_torch(parties, tests), evaluate=evaluate)
    assert calls == {(round_, *party): 1 for round_ in range(4) for party in enumerate(sizes.values())}
    logits = {size: result.model(X[-size:]).detach() for size in sizes.values()}
    margin = sum(size * (own[:, 0] - own[:, 1]).median() for size, own in logits.items()) / 34
    assert result.metrics["margin"] == pytest.approx(float(margin), abs=1e-6)
    accuracies = {name: (logits[n].argmax(1) == Y[-n:]).double().mean().item() for name, n in sizes.items()}
    assert result.outcome.scores.by_party == pytest.approx(accuracies)


@pytest.mark.parametrize("settings", [[], [RING], [PERSONAL, "evaluate.holdout=0.25"]])
@pytest.mark.parametrize("local", [None, plain])
def test_nothing_that_the_function_does_reaches_training(tmp_path, settings, local):
    task = {"model": lambda: mlp(nn.BatchNorm1d(5), nn.Dropout()), "local": local}
    expected = train(tmp_path / "built-in", *settings, **task)
    result = train(tmp_path / "own", *settings, evaluate=wrecking, **task)
    assert_same_weights(result, expected)
    assert result.loss == pytest.approx(expected.loss)
    assert all(parameter.requires_grad and parameter.grad is None for parameter in result.model.parameters())
    torch.testing.assert_close(result.model(X), expected.model(X))


def test_the_draws_of_the_function_repeat_and_leave_those_of_training_alone(tmp_path):
    def draw():
        return random.random() + np.random.rand() + torch.rand(()).item()  # noqa: NPY002

    def local(model, batches, context):
        return {"loss": plain(model, batches, context)["loss"], "draw": draw()}

    def records(name, evaluate):
        random.seed(0)
        np.random.seed(0)  # noqa: NPY002
        return read_jsonl(train(tmp_path / name, local=local, evaluate=evaluate).run_dir / "metrics.jsonl")

    drawing = records("drawing", lambda *_: {"loss": draw()})
    constant = records("constant", lambda *_: {"loss": 1})
    assert [record["train_metrics"] for record in drawing] == [record["train_metrics"] for record in constant]
    assert len({record["loss"] for record in drawing}) == 1


@pytest.mark.parametrize(
    ("settings", "score_name"),
    [([], "loss"), (["evaluate.monitor=error", "evaluate.mode=min"], "error"), ([], "accuracy")],
)
def test_the_scores_decide_early_stopping_and_the_best_checkpoint(tmp_path, settings, score_name):
    def evaluate(_model, _batches, context):
        distance = abs(context.round - 2)
        value = 1 - distance / 10 if score_name == "accuracy" else distance
        # A falling loss counts as progress unless a monitor is named.
        return {"loss": -context.round if settings_name_monitor else 1, score_name: value}

    settings_name_monitor = any("monitor" in setting for setting in settings)
    watched = "accuracy or loss" if score_name == "accuracy" else score_name
    settings = [*settings, "rounds=9", "stop.patience=2", "checkpoint={every: 1, keep: 1}"]
    result = train(tmp_path, *settings, ranks=2, evaluate=evaluate)
    assert result.outcome.rounds_done == 4
    assert result.outcome.reached == f"evaluations without a better {watched}: 2"
    store = CheckpointStore(tmp_path / "checkpoints")
    assert (store.best(), store.rounds()) == (2, [4])


@pytest.mark.parametrize("settings", [[], [RING], [PERSONAL]])
def test_a_run_with_configured_functions_resumes_exactly(tmp_path, settings):
    functions = (
        "training.local=support.local_functions:plain",
        "evaluate.function=support.local_functions:score",
    )
    expected = train(tmp_path / "whole", *settings, *functions, ranks=2)
    train(tmp_path / "parts", *settings, *functions, "rounds=1", ranks=2)
    for _ in range(2):  # The second time, no round is left.
        result = train(tmp_path / "parts", *settings, *functions, ranks=2, resume=True)
        assert_same_weights(result, expected)
        assert result.outcome.scores == expected.outcome.scores


IN_USERS_CODE = ContextVar("in_users_code", default=False)


class Speech(nn.Linear):
    """Takes a part of a batch, and returns no logits."""

    def __init__(self):
        super().__init__(4, 5)

    def forward(self, x, lengths):
        if not IN_USERS_CODE.get():
            pytest.fail("the run has called the model")
        return {"log_probabilities": super().forward(x).log_softmax(-1).transpose(0, 1), "lengths": lengths}


def ctc_loss(model, batch):
    x, lengths, y, y_lengths = batch
    token = IN_USERS_CODE.set(True)
    outputs = model(x, lengths)
    IN_USERS_CODE.reset(token)
    return nn.functional.ctc_loss(outputs["log_probabilities"], y, outputs["lengths"], y_lengths)


def fit_speech(model, batches, context):
    optimizer = context.optimizer(model.parameters())
    for batch in batches:
        optimizer.zero_grad()
        ctc_loss(model, batch).backward()
        optimizer.step()


def score_speech(model, batches, _context):
    return {"loss": sum(ctc_loss(model, batch) * len(batch[0]) for batch in batches) / len(batches.dataset)}


def speech(seed, size):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(size, 9, 4, generator=generator)
    y = torch.randint(1, 5, (size, 3), generator=generator)
    return TensorDataset(x, torch.full((size,), 9), y, torch.randint(1, 4, (size,), generator=generator))


@pytest.mark.parametrize("settings", [[], ["exchange.codec=onebit"], [RING]])
def test_with_both_functions_the_run_never_calls_the_model(tmp_path, settings):
    test = speech(9, 13)
    task = {
        "model": Speech,
        "dataset": hpc_fl.from_torch({name: speech(ord(name), 7) for name in "abc"}, test),
    }
    result = train(tmp_path, *settings, ranks=2, local=fit_speech, evaluate=score_speech, **task)
    assert result.loss < result.initial_scores.loss
    assert result.loss == pytest.approx(ctc_loss(result.model, test.tensors).item())
    assert result.accuracy is None


def test_the_summary_says_that_the_noise_is_not_measured(tmp_path, capsys):
    train(tmp_path, "exchange.codec=onebit", "telemetry.progress=true", ranks=2, evaluate=score)
    output = capsys.readouterr()
    assert "not measured with your evaluation function" in output.out + output.err
    assert "codec_noise" not in read_jsonl(tmp_path / "metrics.jsonl")[-1]


def test_plan_needs_no_call_either():
    functions = [
        "training.local=support.local_functions:plain",
        "evaluate.function=support.local_functions:score",
    ]
    assert MemoryPlan(hpc_fl.load_config(None, ["model=mlp", *functions])).elements > 0


class Initialising(nn.Linear):
    def __init__(self, *, in_buffer=False):
        super().__init__(6, 2)
        if in_buffer:
            self.register_buffer("is_initialised", torch.tensor(0))
        else:
            self.is_initialised = 0

    def forward(self, x):
        if not self.is_initialised:
            self.bias.data = -super().forward(x).mean(0).detach()
            self.is_initialised += 1
        return super().forward(x)


@pytest.mark.parametrize(
    "make", [lambda: nn.LazyLinear(2), Initialising, lambda: Initialising(in_buffer=True)]
)
def test_a_model_that_needs_a_first_call_is_told_so_and_then_trains(tmp_path, make):
    def called_once():
        model = make()
        model(X)
        return model

    functions = {"local": plain, "evaluate": score}
    with pytest.raises(ModelError, match=r"bias at its first call.*Call the model once"):
        train(tmp_path / "refused", model=make, **functions)
    result = train(tmp_path / "called", model=called_once, **functions)
    assert result.loss < result.initial_scores.loss


class Remembering(nn.Linear):
    """Keeps a random tensor: for ever, until ``train()``, or until its next call."""

    def __init__(self, until):
        super().__init__(6, 2)
        self.until = until
        self.noise = None

    def train(self, mode=True):
        if mode and self.until == "train":
            self.noise = None
        return super().train(mode)

    def forward(self, x):
        if self.noise is None or self.until == "call":
            self.noise = torch.rand(6)
        return super().forward(x + self.noise)


def test_only_a_draw_that_the_model_keeps_needs_a_first_call(tmp_path):
    functions = {"local": plain, "evaluate": score}
    with pytest.raises(ModelError, match="initialises noise at its first call"):
        train(tmp_path / "kept", model=lambda: Remembering("ever"), **functions)
    for until in ("train", "call"):
        result = train(tmp_path / until, model=lambda until=until: Remembering(until), **functions)
        assert result.loss < result.initial_scores.loss


def test_spectral_normalisation_trains_with_the_rule_from_the_manual(tmp_path):
    task = {"model": lambda: mlp(nn.utils.spectral_norm(nn.Linear(5, 5))), "local": plain}
    with pytest.raises(ModelError, match=r"training\.buffers"):
        train(tmp_path / "refused", evaluate=score, **task)
    result = train(tmp_path / "own", 'training.buffers={"*_[uv]": mean}', evaluate=score, **task)
    assert_same_weights(result, train(tmp_path / "built-in", **task))


def test_a_resume_keeps_the_function(tmp_path):
    train(tmp_path, "rounds=1", evaluate=score)
    with pytest.raises(ConfigError, match=r"Pass the same evaluate="):
        train(tmp_path, resume=True)


def test_compare_shows_and_checks_the_metrics(tmp_path):
    train(tmp_path / "run", evaluate=lambda *_: {"loss": 1, "wer": 0.25})
    command = ["compare", str(tmp_path / "run"), "--csv", str(tmp_path / "runs.csv"), "--require"]
    passed = CliRunner().invoke(app, [*command, "metrics/wer<=0.3"])
    assert passed.exit_code == 0
    assert re.search(r"metrics/wer.*0\.2500", passed.output, re.DOTALL)
    (row,) = csv.DictReader((tmp_path / "runs.csv").read_text().splitlines())
    assert row["metrics/wer"] == "0.25"
    assert CliRunner().invoke(app, [*command, "metrics/wer<=0.2"]).exit_code == 1


def change_frozen(model, *_):
    model[0].bias.add_(1)
    return {"loss": 0}


@pytest.mark.parametrize(
    ("evaluate", "text"),
    [
        (lambda *_: 0.5, "returned 0.5. Return a dictionary"),
        (lambda *_: {"error": 1}, "no 'loss', only .'error'."),
        (lambda *_: {"loss": torch.zeros(2)}, "as 'loss'. Return a dictionary of numbers"),
        (lambda model, *_: {"loss": model(X).sum().backward()}, r"@torch\.enable_grad"),
        (change_frozen, r"changed 0\.bias in the model.*deepcopy"),
    ],
)
def test_an_invalid_function_is_one_error_on_every_rank(tmp_path, evaluate, text):
    def model():
        module = mlp()
        module[0].bias.requires_grad_(False)
        return module

    def rank(transport):
        config = hpc_fl.load_config(None, [*BASE.split(), QUIET])
        arguments = {"model": model, "dataset": ARRAYS, "run_dir": tmp_path, "transport": transport}
        with pytest.raises(SystemExit) as raised:  # Thus ends a job of several ranks.
            hpc_fl.train(config, evaluate=evaluate, **arguments)
        assert isinstance(raised.value.__context__, ModelError)
        assert re.search(text, str(raised.value.__context__))

    run_ranks(2, rank, 60)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        (["exchange.secure={}"], "exchange.secure"),
        (
            [
                "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]",
                "strategy.weighting=equal",
            ],
            "noise",
        ),
        (["training.dp={norm: 1, multiplier: 1}"], "training.dp"),
        (["data.local=true"], "data.local"),
        (["parallel.shards=2"], "parallel.shards"),
        (["strategy=fedasync"], "asynchronous mode"),
        (["strategy=ensemble", "rounds=1"], "ensemble"),
        (["evaluate.samples=5"], "evaluate.samples"),
        (["training.local=a:b", "cohort={name: power_of_choice, size: 1, candidates: 2}"], "power_of_choice"),
    ],
)
def test_an_option_that_the_function_cannot_serve_is_refused(tmp_path, settings, text):
    with pytest.raises(ConfigError, match=rf"{text}.* with evaluate\.function"):
        train(tmp_path, *settings, evaluate=score)


@pytest.mark.parametrize(
    ("settings", "more", "text"),
    [
        ([], {"metrics": {"f1": max}}, "Return the metrics from it"),
        ([], {"evaluate": lambda _: 0}, r"expected a function of \(model, batches, context\)"),
        (["evaluate.function=python"], {"evaluate": None}, "Pass the same evaluate="),
        (["evaluate.monitor=wer"], {}, "expected one of accuracy, loss, margin, round"),
        (["evaluate.monitor=margin"], {}, "Set evaluate.mode"),
        (["stop.accuracy=0.9"], {"evaluate": lambda *_: {"loss": 1}}, "without accuracy"),
    ],
)
def test_bad_arguments_are_named(tmp_path, settings, more, text):
    with pytest.raises(ConfigError, match=text):
        train(tmp_path, *settings, **{"evaluate": score} | more)


def test_a_site_sees_the_configured_function():
    assert [reference.name for reference in references_in({"evaluate.function": "os:mkdir"})] == ["os:mkdir"]


class Returning(nn.Linear):
    def __init__(self, result):
        super().__init__(6, 2)
        self.result = result

    def forward(self, x):
        return self.result(super().forward(x))


@pytest.mark.parametrize(
    "make",
    [
        lambda: Returning(lambda logits: {"energy": logits, "forces": -logits}),
        lambda: Returning(lambda logits: logits[:, :1]),
        lambda: Returning(torch.sum),
        lambda: nn.Bilinear(6, 6, 2),
    ],
)
def test_a_refusal_of_inputs_or_outputs_names_both_functions(tmp_path, make):
    with pytest.raises(ModelError, match=r"[^.]\. To call the model .* local= and evaluate=\.$"):
        train(tmp_path, model=make)
