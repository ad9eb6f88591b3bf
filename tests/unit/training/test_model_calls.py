"""Models take batches by their own conventions, and the run says what it has assumed about them."""

from types import SimpleNamespace

import pytest
import torch
from laws.batch_runs import mlp, points, train, weights
from torch import nn
from torch.nn import functional as F  # noqa: N812

import hpc_fl
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data.batch import Batch
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.errors import DataError, ModelError


def module(forward):
    """Return a factory of the small MLP with another ``forward``, in which ``self.net`` is the MLP."""

    def __init__(self):  # noqa: N807
        nn.Module.__init__(self)
        self.net = mlp()

    return type("Model", (nn.Module,), {"__init__": __init__, "forward": forward})


def data(form):
    parts = (
        [form(x, y) for x, y in zip(*points(count, seed), strict=True)] for count, seed in ((17, 0), (9, 1))
    )
    found = hpc_fl.from_torch(*parts)
    return lambda _rank: found


def notices(result):
    return " ".join(event.get("text", "") for event in read_jsonl(result.run_dir / "events.jsonl"))


def pair(x, y):
    return x, y


def named(x, y):
    return {"x": x, "label": y, "text": "a column that no model takes"}


def with_loss(logits, labels):
    return SimpleNamespace(logits=logits, loss=None if labels is None else F.cross_entropy(logits, labels))


CONVENTIONS = {
    "keywords": (named, lambda self, x: self.net(x)),
    "one entry of another name": (named, lambda self, features: self.net(features)),
    "whole dictionary": (named, lambda self, batch: with_loss(self.net(batch["x"]), batch["label"])),
    "any keywords": (named, lambda self, **given: with_loss(self.net(given["x"]), given.get("labels"))),
    "tuple of inputs": (lambda x, y: (x[:2], x[2:], y), lambda self, a, b: self.net(torch.cat([a, b], 1))),
    "tuple of outputs": (pair, lambda self, x: (self.net(x), x)),
    "object with a loss": (pair, lambda self, x, labels=None: with_loss(self.net(x), labels)),
    "loss last": (pair, lambda self, x, gold: (self.net(x), F.cross_entropy(self.net(x), gold))),
}


@pytest.mark.parametrize("name", CONVENTIONS)
def test_every_convention_trains_like_the_plain_model(tmp_path, name):
    form, forward = CONVENTIONS[name]
    expected = train(tmp_path / "plain", mlp, data(pair))
    found = train(tmp_path / "other", module(forward), data(form), training={"executor": "auto"})
    torch.testing.assert_close(weights(found), weights(expected))
    assert (found.loss, found.accuracy) == pytest.approx((expected.loss, expected.accuracy))


def doubled(outputs, targets):
    return 2 * F.cross_entropy(outputs, targets, reduction="none")


@pytest.mark.parametrize("in_arrays", [False, True])
def test_the_models_own_loss_is_used_unless_training_names_one(tmp_path, in_arrays):
    dataset = (
        (lambda _: hpc_fl.from_arrays("points", *points(17, 0), *points(9, 1))) if in_arrays else data(pair)
    )
    model = module(
        lambda self, x, labels: {"logits": self.net(x), "loss": doubled(self.net(x), labels).mean()}
    )
    for name, mine, plain in (("own", "auto", f"{__name__}:doubled"), ("named", "cross_entropy", "auto")):
        found = train(tmp_path / name, model, dataset, training={"loss": mine, "executor": "auto"})
        expected = train(tmp_path / f"{name}-plain", mlp, dataset, training={"loss": plain})
        torch.testing.assert_close(weights(found), weights(expected))
        assert found.loss == pytest.approx(expected.loss)


def test_a_regression_model_gets_its_targets_in_the_shape_of_the_data(tmp_path):
    def forward(self, x, labels):
        predicted = self.net(x)[:, 0]
        return {"logits": predicted, "loss": (predicted - labels).square().mean()}

    result = train(tmp_path, module(forward), data(lambda x, _: {"x": x, "labels": x[0]}))
    x, _ = points(9, 1)
    assert result.loss == pytest.approx(result.model(x, x[:, 0])["loss"].item())
    assert result.accuracy is None


def test_a_model_without_targets_reports_its_loss_and_says_that_it_has_no_accuracy(tmp_path):
    model = module(lambda self, x: {"loss": F.mse_loss(self.net(x), x[:, :3])})
    result = train(tmp_path, model, data(lambda x, _: {"x": x}), ranks=2)
    assert result.loss == pytest.approx(result.model(points(9, 1)[0])["loss"].item())
    assert result.accuracy is None
    assert "no accuracy is measured" in notices(result)


def test_a_loss_that_is_no_mean_gets_a_warning(tmp_path):
    model = module(lambda self, x, y: (F.cross_entropy(self.net(x), y, reduction="sum"), self.net(x)))
    assert "not a plain mean" in notices(train(tmp_path, model, data(pair), rounds=1))


def penalised(self, x, **_unused):
    return self.net(x), self.net(x).abs().mean() + torch.rand(())


def optional(self, x, labels=None):
    return self.net(x) if labels is None else doubled(self.net(x), labels).mean()


def only_in_training(self, x, labels=None):
    return optional(self, x, labels if self.training else None)


def with_margin(self, x, labels=None):
    return self.net(x) - F.one_hot(labels, 3) if self.training and labels is not None else self.net(x)


@pytest.mark.parametrize(
    ("forward", "form", "settings"),
    [
        (optional, pair, {}),
        (optional, pair, {"ranks": 2}),
        (optional, pair, {"parallel": {"stages": 2, "trace": True}}),
        (only_in_training, pair, {}),
        (only_in_training, named, {}),
    ],
)
def test_a_loss_for_optional_labels_is_used_and_keeps_its_accuracy(tmp_path, forward, form, settings):
    found = train(tmp_path / "found", module(forward), data(form), **settings)
    expected = train(tmp_path / "plain", mlp, data(pair), training={"loss": f"{__name__}:doubled"})
    torch.testing.assert_close(weights(found), weights(expected))
    assert (found.loss, found.accuracy) == pytest.approx((expected.loss, expected.accuracy))


@pytest.mark.parametrize("form", [pair, named])
@pytest.mark.parametrize("training", [{"loss": "cross_entropy"}, {"balance_classes": True}])
def test_a_chosen_loss_replaces_the_one_for_optional_labels(tmp_path, form, training):
    x, y = points(17, 0)
    samples = list(map(form, x, y))
    dataset = hpc_fl.from_torch(samples, samples, labels=y.tolist())
    found = train(tmp_path / "found", module(optional), lambda _: dataset, training=training)
    expected = train(tmp_path / "plain", mlp, lambda _: dataset, training=training)
    torch.testing.assert_close(weights(found), weights(expected))


def test_optional_labels_that_forward_ignores_need_no_setting(tmp_path):
    def forward(self, x, labels=None):
        del labels
        return F.dropout(self.net(x), 0.5, self.training)

    model = module(forward)
    assert "warning" not in notices(train(tmp_path, model, data(pair), rounds=1))


@pytest.mark.parametrize(
    ("forward", "message"),
    [
        (penalised, "does not depend on the targets"),
        (lambda self, x: {"logits": self.net(x), "loss": self.net(x).mean()}, "does not depend"),
        (with_margin, "another output with 'labels'"),
        (
            lambda self, x, labels=None: self.net(x) if labels is None else doubled(self.net(x), labels),
            "no loss",
        ),
        (lambda self, x, y=None: with_loss(self.net(x), y if y is None else y[:, 0]), "IndexError"),
    ],
)
def test_what_forward_does_for_training_is_only_ignored_if_the_loss_is_named(tmp_path, forward, message):
    with pytest.raises(ModelError, match=message):
        train(tmp_path / "auto", module(forward), data(pair), rounds=1)
    found = train(
        tmp_path / "named", module(forward), data(pair), rounds=1, training={"loss": "cross_entropy"}
    )
    torch.testing.assert_close(weights(found), weights(train(tmp_path / "plain", mlp, data(pair), rounds=1)))


class Causal(nn.Embedding):
    """Shifts its labels, and takes the inputs as labels if it gets none."""

    def __init__(self):
        super().__init__(7, 7)

    def forward(self, tokens, labels=None):
        logits = super().forward(tokens)
        labels = tokens if labels is None else labels
        return {"logits": logits, "loss": F.cross_entropy(logits[:, :-1].mT, labels[:, 1:])}


TOKENS = (torch.arange(6) + torch.arange(12)[:, None]) % 7


def token_arrays(ignored):
    labels = TOKENS.clone()
    labels[ignored] = -100
    return labels, lambda _: hpc_fl.from_arrays("tokens", TOKENS, labels, TOKENS, labels)


@pytest.mark.parametrize("prompt", [0, 5])
def test_labels_that_repeat_the_inputs_are_shifted_however_few_they_are(tmp_path, prompt):
    labels, dataset = token_arrays((slice(None), slice(prompt)))
    result = train(tmp_path, Causal, dataset, rounds=1)
    assert result.loss == pytest.approx(result.model(TOKENS, labels)["loss"].item())


def test_a_loss_without_logits_is_understood_although_the_first_samples_have_no_labels():
    class Fused(Causal):
        def forward(self, tokens, labels):
            return super().forward(tokens, labels)["loss"]

    call = find_call(Fused(), Batch({"tokens": TOKENS[:2]}, torch.full((2, 6), -100), 2, "labels"))
    assert (call.shifted, call.per_label, call.additive) == (True, True, True)


def test_a_causal_model_never_learns_to_copy_because_the_first_samples_have_no_labels(tmp_path):
    with pytest.raises(DataError, match="repeat the inputs"):
        train(tmp_path, Causal, token_arrays(slice(2))[1], parties=1)


def test_a_site_whose_arrays_hold_unshifted_labels_is_refused(tmp_path):
    def site(rank):
        return hpc_fl.from_arrays(f"site{rank}", *[(TOKENS + rank) % 7] * 4)

    with pytest.raises(DataError, match="repeat the inputs"):
        train(tmp_path, Causal, site, ranks=2, parties=2, data={"name": "digits", "local": True})


def test_targets_that_are_the_next_tokens_are_not_shifted_by_a_loss_for_optional_labels(tmp_path):
    class Optional(Causal):
        def forward(self, tokens, labels=None):
            return super().forward(tokens, labels)["logits" if labels is None else "loss"]

    following = (TOKENS + 1) % 7
    result = train(tmp_path, Optional, lambda _: hpc_fl.from_arrays("next", *[TOKENS, following] * 2))
    assert result.loss == pytest.approx(F.cross_entropy(result.model(TOKENS).mT, following).item())


@pytest.mark.parametrize(
    ("form", "forward", "message"),
    [
        (lambda x, _: {"x": x}, lambda self, x: self.net(x), "have no targets"),
        (pair, lambda self, x: {"hidden": self.net(x), "x": x}, "a dict without logits"),
        (
            lambda x, y: {"a": x, "b": x, "label": y},
            lambda self, x: self.net(x),
            r"cannot take a=\(2, 5\), b=",
        ),
        (pair, lambda _self, _x: next(iter(())), r"cannot take.*: StopIteration\."),
    ],
)
def test_a_model_that_cannot_be_trained_on_the_batches_is_rejected(tmp_path, form, forward, message):
    with pytest.raises(ModelError, match=message):
        train(tmp_path, module(forward), data(form))
