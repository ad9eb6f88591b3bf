"""MixUp and other soft labels, and the collate function and the batch size of test samples."""

from functools import partial

import pytest
import torch
from laws.torch_data import TRAINING, Net, Points, Stream, fit, open_session, same
from laws.training_laws import config
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss, one_hot
from torch.utils.data import default_collate

import hpc_fl
from hpc_fl import from_torch
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.advice.header import describe_run
from hpc_fl.errors import DataError, ModelError

TEST = Points(7, 50)
TEST_LABELS = torch.tensor(TEST.targets)


def mixup(samples):
    x, y = default_collate(samples)
    soft = one_hot(y, 3).float()
    return 0.8 * x + 0.2 * x.flip(0), 0.8 * soft + 0.2 * soft.flip(0)


def mixup_of_pairs(samples):
    assert len(samples) % 2 == 0
    return mixup(samples)


def as_one_hot(samples):
    x, y = default_collate(samples)
    return x, one_hot(y, 3).float()


def soft_loss(outputs, targets):
    return cross_entropy(outputs, targets, reduction="none")


class OwnLossNet(Net):
    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": cross_entropy(logits, labels), "logits": logits}


def assert_scores_of_plain_test_set(result, logits):
    assert result.loss == pytest.approx(cross_entropy(logits, TEST_LABELS).item(), rel=1e-5)
    assert result.accuracy == pytest.approx((logits.argmax(1) == TEST_LABELS).float().mean().item())


def test_a_step_under_mixup_is_that_of_torchs_cross_entropy(tmp_path):
    train = Points(6)
    data = from_torch(
        train, TEST, collate_fn=lambda samples: mixup(sorted(samples, key=lambda pair: pair[0][0]))
    )
    session = fit(data, tmp_path, parties=1, rounds=1, training={**TRAINING, "epochs": 1, "batch_size": 6})
    model = Net()
    x, soft = mixup([train[row] for row in range(6)])
    cross_entropy(model(x), soft).backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    torch.testing.assert_close(session.result.model.state_dict(), model.state_dict())
    assert describe_run(session.context)["loss"] == "cross_entropy"


@pytest.mark.parametrize(
    ("model", "training"),
    [(Net, {}), (Net, {"accumulate": 2}), (Net, {"loss": f"{__name__}:soft_loss"}), (OwnLossNet, {})],
)
def test_one_hot_labels_train_and_score_as_their_classes(model, training, tmp_path):
    options = {"model": model, "training": TRAINING | training}
    soft = fit(from_torch(Points(23), TEST, collate_fn=as_one_hot, classes=3), tmp_path / "a", **options)
    hard = fit(from_torch(Points(23), TEST), tmp_path / "b", **options)
    torch.testing.assert_close(soft.federation.params, hard.federation.params)
    assert soft.result.loss == pytest.approx(hard.result.loss, rel=1e-5)
    assert soft.result.accuracy == pytest.approx(hard.result.accuracy)


@pytest.mark.parametrize(
    ("train", "changes"),
    [
        (Points(21), {}),
        (Points(30), {"evaluate": {"holdout": 0.3}}),
        ({"a": Points(7), "b": [Points(9)[row] for row in range(9)]}, {}),
        ({"a": Stream(8), "b": Stream(12)}, {"training": {"steps": 2, "batch_size": 4}}),
    ],
)
def test_the_test_set_is_scored_without_a_mixup_that_takes_only_pairs(train, changes, tmp_path):
    data = from_torch(train, TEST, collate_fn=mixup_of_pairs, test_collate_fn=default_collate)
    result = fit(data, tmp_path, **{"training": {**TRAINING, "drop_last": True}} | changes).result
    assert_scores_of_plain_test_set(result, result.model(TEST.x))


def test_ranks_with_and_without_parties_agree_on_the_loss(tmp_path):
    def train(transport):
        data = from_torch({"a": Points(8)}, TEST, collate_fn=mixup, test_collate_fn=default_collate)
        return fit(data, tmp_path, transport).result

    result = run_ranks(2, train)[0]
    assert_scores_of_plain_test_set(result, result.model(TEST.x))


class GuessingNet(Net):
    """Takes float labels for those of a multi-label task, as the classifiers of transformers do."""

    is_multi_label = None

    def forward(self, x, labels=None):
        logits = super().forward(x)
        if labels is None:
            return {"logits": logits}
        if self.is_multi_label is None:
            self.is_multi_label = labels.is_floating_point()
        loss = binary_cross_entropy_with_logits if self.is_multi_label else cross_entropy
        return {"loss": loss(logits, labels), "logits": logits}


def test_a_model_that_takes_soft_labels_for_another_task_gets_advice_that_works(tmp_path, caplog):
    fit(from_torch(Points(12), TEST, collate_fn=mixup), tmp_path / "a", model=GuessingNet)
    assert caplog.text.count("For a classifier, set training.loss=cross_entropy") == 1

    data = from_torch(Points(12), TEST, collate_fn=mixup, test_collate_fn=default_collate)
    result = fit(
        data, tmp_path / "b", model=GuessingNet, training=TRAINING | {"loss": "cross_entropy"}
    ).result
    assert_scores_of_plain_test_set(result, result.model(TEST.x)["logits"])
    assert result.model.is_multi_label is None


def ordinal(samples):
    x, y = default_collate(samples)
    return x, (torch.arange(3) <= y[:, None]).float()


PROPORTIONS = [(x, x[1:4].softmax(0)) for x in Points(10).x]
LABELLED_ROWS = [{"x": x, "label": 1, "shares": shares.tolist()} for x, shares in PROPORTIONS]


class Stratified(list):
    targets = [0, 1] * 5


def shares_of(rows):
    return default_collate([(row["x"], torch.tensor(row["shares"])) for row in rows])


@pytest.mark.parametrize(
    ("samples", "options"),
    [
        (PROPORTIONS, {}),
        (Stratified(PROPORTIONS), {}),
        (LABELLED_ROWS, {"collate_fn": shares_of}),
        (PROPORTIONS, {"labels": [0, 1] * 5}),
        (Points(10), {"collate_fn": ordinal}),  # The first and the last sample are one-hot in this code.
    ],
)
def test_other_float_targets_remain_a_regression(samples, options, tmp_path):
    session = fit(from_torch(samples, samples, **options), tmp_path)
    x, y = options.get("collate_fn", default_collate)([samples[row] for row in range(10)])
    assert session.result.loss == pytest.approx(mse_loss(session.result.model(x), y).item(), rel=1e-5)
    assert session.result.accuracy is None
    assert describe_run(session.context)["loss"] == "mse"


def test_a_model_that_ends_in_a_softmax_gets_no_second_one(tmp_path):
    def model():
        return nn.Sequential(Net(), nn.Softmax(1))

    data = from_torch(Points(12), TEST, collate_fn=as_one_hot)
    squared = fit(data, tmp_path / "a", model=model, training=TRAINING | {"loss": "mse"})
    assert same(fit(data, tmp_path / "b", model=model), squared)


def loss_of_probabilities(outputs, targets):
    return nn.functional.binary_cross_entropy(outputs, targets, reduction="none").mean(1)


def test_a_sigmoid_with_its_own_loss_scores_one_hot_targets_element_by_element(tmp_path, caplog):
    data = from_torch(Points(12), TEST, collate_fn=as_one_hot)
    training = TRAINING | {"loss": f"{__name__}:loss_of_probabilities"}
    result = fit(data, tmp_path, model=lambda: nn.Sequential(Net(), nn.Sigmoid()), training=training).result
    x, y = as_one_hot([TEST[row] for row in range(len(TEST))])
    assert result.accuracy == pytest.approx(((result.model(x) > 0.5) == y).float().mean().item())
    assert "in evaluation mode alone" not in caplog.text


class NormalisingNet(Net):
    def forward(self, x):
        weights = super().forward(x).exp()
        return weights / weights.sum(1, keepdim=True)


def test_outputs_that_only_look_like_probabilities_are_refused(tmp_path):
    with pytest.raises(ModelError, match="look like probabilities"):
        fit(from_torch(Points(12), TEST, collate_fn=as_one_hot), tmp_path, model=NormalisingNet)


def test_a_sigmoid_with_the_models_own_bce_gets_no_warning(tmp_path, caplog):
    class OwnBce(Net):
        def forward(self, x, labels):
            outputs = super().forward(x).sigmoid()
            return {"logits": outputs, "loss": nn.functional.binary_cross_entropy(outputs, labels)}

    fit(from_torch(Points(12), TEST, collate_fn=as_one_hot), tmp_path, model=OwnBce)
    assert "evaluation mode alone" not in caplog.text


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_site_whose_ordinal_codes_are_one_hot_does_not_decide_the_loss(ranks, tmp_path):
    samples = [TEST[row] for row in range(len(TEST))]
    sites = {"a": [(x, 0) for x, _ in samples], "b": samples}

    def train(transport):
        return fit(from_torch(sites, samples, collate_fn=ordinal), tmp_path, transport).result

    result = run_ranks(ranks, train)[0]
    x, codes = ordinal(samples)
    assert result.loss == pytest.approx(mse_loss(result.model(x), codes).item(), rel=1e-5)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_cross_entropy_takes_soft_targets_of_arrays(executor, tmp_path):
    x, y = default_collate(PROPORTIONS)
    training = {**TRAINING, "loss": "cross_entropy"}
    session = fit(
        hpc_fl.from_arrays("soft", x, y, x, y), tmp_path / "a", training=training | {"executor": executor}
    )
    on_demand = fit(from_torch(PROPORTIONS, PROPORTIONS), tmp_path / "b", training=training)
    torch.testing.assert_close(session.federation.params, on_demand.federation.params)
    logits = session.result.model(x)
    assert session.result.loss == pytest.approx(cross_entropy(logits, y).item(), rel=1e-5)
    assert session.result.accuracy == pytest.approx((logits.argmax(1) == y.argmax(1)).float().mean().item())


def test_cross_entropy_takes_soft_masks(tmp_path):
    x = torch.randn(9, 3, 3, 5, generator=torch.Generator().manual_seed(0))
    samples = list(zip(x, x.softmax(1), strict=True))
    training = {**TRAINING, "loss": "cross_entropy"}
    result = fit(
        from_torch(samples, samples), tmp_path, model=lambda: nn.Conv2d(3, 3, 1), training=training
    ).result
    logits = result.model(x)
    assert result.loss == pytest.approx(cross_entropy(logits, x.softmax(1)).item(), rel=1e-5)
    assert result.accuracy == pytest.approx((logits.argmax(1) == x.argmax(1)).float().mean().item())


def images(heights):
    generator = torch.Generator().manual_seed(0)
    pixels = [torch.randn(1, height, 8, generator=generator) for height in heights]
    return [(image, (image[0] > 0).long()) for image in pixels]


def test_test_images_of_unequal_size_are_scored_as_the_error_advises(tmp_path):
    test = images([5, 7, 9])
    data = from_torch(images([6] * 12), test)
    with pytest.raises(DataError, match=r"cannot be stacked.*test_collate_fn=.*evaluate\.batch_size=1"):
        fit(data, tmp_path / "a", model=lambda: nn.Conv2d(1, 2, 1))
    result = fit(data, tmp_path / "b", model=lambda: nn.Conv2d(1, 2, 1), evaluate={"batch_size": 1}).result
    total = sum(cross_entropy(result.model(x[None]), y[None], reduction="sum").item() for x, y in test)
    assert result.loss == pytest.approx(total / (21 * 8), rel=1e-5)


def test_the_batch_size_of_evaluation_limits_samples_in_memory_and_leaves_training_alone(tmp_path):
    data = from_torch(Points(23), TEST, on_demand=False)
    session = open_session(data, tmp_path / "a", evaluate={"batch_size": 3})
    sizes = []
    session.context.model.module.register_forward_pre_hook(
        lambda module, inputs: None if module.training else sizes.append(len(inputs[0]))
    )
    session.run()
    assert max(sizes) == 3
    assert same(session, fit(data, tmp_path / "b"))


def test_a_metric_that_fails_on_soft_targets_is_told_of_test_collate_fn(tmp_path):
    def error_rate(outputs, labels):
        return float((outputs.argmax(1) != labels.view(len(outputs))).float().mean())

    settings = config(rounds=1, parties=1, partition="shuffle", training=TRAINING)
    train = partial(hpc_fl.train, settings, model=Net, metrics={"errors": error_rate})
    with pytest.raises(hpc_fl.errors.HpcFlError, match="test_collate_fn"):
        train(dataset=from_torch(TEST, TEST, collate_fn=as_one_hot), run_dir=tmp_path / "mixed")
    plain = from_torch(TEST, TEST, collate_fn=as_one_hot, test_collate_fn=default_collate)
    result = train(dataset=plain, run_dir=tmp_path / "plain")
    assert result.metrics["errors"] == pytest.approx(1 - result.accuracy)


def test_the_users_function_gets_the_test_sets_own_batches(tmp_path):
    seen = []

    def evaluate(_model, batches, _context):
        seen[:] = [y.tolist() for _, y in batches]
        return {"loss": 1.0}

    data = from_torch(Points(8), TEST, collate_fn=mixup, test_collate_fn=default_collate)
    settings = config(rounds=1, parties=1, partition="shuffle", training=TRAINING, evaluate={"batch_size": 1})
    hpc_fl.train(settings, model=Net, dataset=data, evaluate=evaluate, run_dir=tmp_path)
    assert seen == [[label] for label in TEST.targets]
