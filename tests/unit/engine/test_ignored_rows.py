"""Rows with an ignored label, and labels that a data set transforms, train as in plain PyTorch."""

import json

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

import hpc_fl
from hpc_fl.errors import DataError

X = torch.randn(41, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long() + (X[:, 1] > 0).long()
IS_IGNORED = (torch.arange(len(X)) % 4 == 0) | (torch.arange(len(X)) < 6)
RATE = 0.5


def linear():
    model = nn.Linear(3, 3)
    nn.init.eye_(model.weight)
    nn.init.zeros_(model.bias)
    return model


def train(dataset, folder, *settings, model=linear, **arguments):
    """Take one step on all samples in each party, which is one step on the pooled samples."""
    training = {"epochs": 1, "batch_size": None, "executor": "loop", "optimizer": {"lr": RATE}}
    config = hpc_fl.make_config({"rounds": 1, "training": training, "telemetry": QUIET}, settings)
    return hpc_fl.train(config, model=model, dataset=dataset, run_dir=folder, **arguments)


FORMS = {
    "arrays": lambda y: hpc_fl.from_arrays("rows", X, y, X, y),
    "declared classes": lambda y: hpc_fl.from_arrays("rows", X, y, X, y, classes=3),
    "tensors": lambda y: hpc_fl.from_torch(TensorDataset(X, y), TensorDataset(X, y)),
    "on demand": lambda y: hpc_fl.from_torch(*[list(zip(X, y.tolist(), strict=True))] * 2),
    "named parties": lambda y: hpc_fl.from_torch(
        {"a": TensorDataset(X[:13], y[:13]), "b": TensorDataset(X[13:], y[13:])}, TensorDataset(X, y)
    ),
}


@pytest.mark.every_case
@pytest.mark.parametrize("label", [-100, -1, 3, 255])
@pytest.mark.parametrize("form", FORMS)
def test_the_weights_and_the_scores_are_those_of_the_other_rows(form, label, tmp_path):
    settings = [] if form == "named parties" else ["parties=2", "partition=shuffle"]
    if label != -100:
        settings.append(f"training.ignore_label={label}")
    result = train(FORMS[form](Y.masked_fill(IS_IGNORED, label)), tmp_path, *settings)

    x = X[~IS_IGNORED]
    y = Y[~IS_IGNORED]
    plain = linear()
    nn.functional.cross_entropy(plain(x), y).backward()
    torch.optim.SGD(plain.parameters(), RATE).step()
    torch.testing.assert_close(result.model.state_dict(), plain.state_dict())
    assert result.loss == pytest.approx(nn.functional.cross_entropy(plain(x), y).item())
    assert result.accuracy == pytest.approx((plain(x).argmax(1) == y).double().mean().item())


@pytest.mark.every_case
@pytest.mark.parametrize("executor", ["loop", "vmap"])
@pytest.mark.parametrize("label", [-100, 255])
def test_a_loss_for_each_sample_leaves_the_rows_out_as_the_built_in_one_does(label, executor, tmp_path):
    data = FORMS["arrays"](Y.masked_fill(IS_IGNORED, label))
    settings = ["parties=3", f"training.executor={executor}", *["training.ignore_label=255"] * (label == 255)]
    own = train(data, tmp_path / "own", *settings, loss=nn.CrossEntropyLoss(reduction="none"))
    built_in = train(data, tmp_path / "built_in", *settings)
    torch.testing.assert_close(own.model.state_dict(), built_in.model.state_dict())
    assert own.loss == pytest.approx(built_in.loss)


def test_flipping_labels_spares_the_ignored_one(tmp_path):
    def weights(label, *settings):
        data = FORMS["arrays"](Y.masked_fill(IS_IGNORED, label))
        settings += "parties=2", "partition=shuffle", "simulate.attack={name: label_flip, parties: 1}"
        return train(data, tmp_path / str(label), *settings).model.state_dict()

    torch.testing.assert_close(weights(255, "training.ignore_label=255"), weights(-100))


def test_a_label_beyond_the_classes_is_refused_beside_ignored_rows(tmp_path):
    labels = Y.masked_fill(IS_IGNORED, -100).index_fill(0, torch.tensor([7]), 7)
    with pytest.raises(DataError, match="label 7 in train"):
        train(FORMS["declared classes"](labels), tmp_path, "parties=2")


@pytest.mark.parametrize("label", [-100, 255])
def test_a_built_in_model_gets_no_output_for_the_label_and_vmap_agrees(label, tmp_path):
    data = FORMS["arrays"](Y.masked_fill(IS_IGNORED, label))
    settings = ["model=logistic", "parties=3", *["training.ignore_label=255"] * (label == 255)]
    loop, vmap = (
        train(data, tmp_path / name, *settings, f"training.executor={name}", model=None).model
        for name in ("loop", "vmap")
    )
    assert loop(X).shape == (len(X), 3)
    torch.testing.assert_close(vmap.state_dict(), loop.state_dict())


@pytest.mark.parametrize(
    ("form", "label", "setting", "message"),
    [
        ("declared classes", 255, "rounds=1", "label 255 in train.*training.ignore_label=255"),
        ("arrays", -1, "training.ignore_label=255", "label -1 is negative"),
        ("arrays", -100, "training.loss=mse", "label -100 is negative"),
        ("arrays", -100, "training.loss=hinge", "label -100 is negative"),
    ],
)
def test_a_label_that_is_not_ignored_stays_refused(form, label, setting, message, tmp_path):
    with pytest.raises(DataError, match=message):
        train(FORMS[form](Y.masked_fill(IS_IGNORED, label)), tmp_path, setting, "parties=2")


def test_a_stored_run_resumes_although_it_counted_the_label_as_a_class(tmp_path):
    data = FORMS["arrays"](Y.masked_fill(IS_IGNORED, 2))
    settings = "parties=2", "training.ignore_label=2"
    train(data, tmp_path, *settings)
    facts = json.loads((tmp_path / "versions.json").read_text())
    facts["data"]["classes"] = 3
    (tmp_path / "versions.json").write_text(json.dumps(facts))
    assert train(data, tmp_path, *settings, "rounds=2", resume=True).outcome.rounds_done == 2


class Letters(torch.utils.data.Dataset):
    """Counts its classes from 1 if it has a transform, as the letters of torchvision's EMNIST do."""

    def __init__(self, transformed):
        self.targets = Y + transformed
        self.target_transform = (lambda label: label - 1) if transformed else None

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        label = int(self.targets[row])
        return X[row], self.target_transform(label) if self.target_transform else label


@pytest.mark.every_case
@pytest.mark.parametrize("on_demand", [False, True])
@pytest.mark.parametrize(
    "setting",
    [
        "partition=dirichlet",
        "training.balance_classes=true",
        "simulate.attack={name: label_flip, parties: 1}",
    ],
)
def test_transformed_labels_train_as_the_same_labels_without_a_transform(setting, on_demand, tmp_path):
    def weights(transformed):
        letters = Letters(transformed)
        parts = ConcatDataset([Subset(letters, range(7)), Subset(letters, range(7, len(X)))])
        data = hpc_fl.from_torch(parts, letters, on_demand=on_demand)
        return train(data, tmp_path / str(transformed), setting, "parties=2", "model=logistic", model=None)

    torch.testing.assert_close(weights(True).model.state_dict(), weights(False).model.state_dict())


def test_labels_of_the_user_are_kept_in_memory_only_if_they_divide_as_the_targets_do():
    hpc_fl.from_torch(Letters(True), Letters(True), labels="targets", on_demand=False)
    with pytest.raises(DataError, match="labels differs from them"):
        hpc_fl.from_torch(Letters(True), Letters(True), labels=torch.arange(len(X)) % 3, on_demand=False)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("form", "executor"),
    [("arrays", "loop"), ("arrays", "vmap"), ("arrays", "hogwild"), ("on demand", "loop")],
)
def test_a_batch_without_a_label_is_no_part_of_the_training_loss(form, executor, tmp_path):
    settings = ["parties=2", "partition=shuffle", f"training.executor={executor}", "training.batch_size=1"]
    train(FORMS[form](Y.masked_fill(IS_IGNORED, -100)), tmp_path, *settings, "training.optimizer.lr=1e-9")
    expected = nn.functional.cross_entropy(linear()(X[~IS_IGNORED]), Y[~IS_IGNORED]).item()
    assert json.loads((tmp_path / "metrics.jsonl").read_text())["train_loss"] == pytest.approx(expected, 1e-5)


@pytest.mark.parametrize("label", [-100, -1])
@pytest.mark.parametrize("evaluate", [None, lambda *_: {"loss": 1}], ids=["built-in", "function"])
def test_a_local_function_is_weighted_by_the_labelled_rows_with_any_evaluation(evaluate, label, tmp_path):
    def local(model, batches, context):
        x, y = next(iter(batches))
        nn.functional.cross_entropy(model(x), y, ignore_index=label).backward()
        context.optimizer(model.parameters()).step()

    data = FORMS["named parties"](Y.masked_fill(IS_IGNORED, label))
    settings = [] if label == -100 else [f"training.ignore_label={label}"]
    found = train(data, tmp_path / "own", *settings, local=local, evaluate=evaluate)
    torch.testing.assert_close(
        found.model.state_dict(), train(data, tmp_path / "loop", *settings).model.state_dict()
    )


class Regularised(nn.Linear):
    """Returns a mean over sequences, in which one without a label has the loss 1."""

    def forward(self, x, labels):
        logits = super().forward(x)
        losses = nn.functional.cross_entropy(logits.transpose(1, 2), labels, reduction="none")
        counts = (labels != -100).sum(1).clamp(min=1)
        return {"loss": (losses.sum(1) / counts + 1).mean(), "logits": logits}


@pytest.mark.every_case
def test_a_batch_without_a_label_counts_in_a_models_own_mean_over_samples(tmp_path):
    x = X[:40].view(10, 4, 3)
    labels = Y[:40].view(10, 4).clone()
    labels[1, :2] = labels[2, :1] = labels[5:] = -100
    model = Regularised(3, 3)
    expected = model(x, labels)["loss"].item()
    rows = [{"x": sequence, "labels": targets} for sequence, targets in zip(x, labels, strict=True)]
    settings = ["parties=1", "partition=shuffle", "training.batch_size=1", "training.optimizer.lr=1e-9"]
    train(hpc_fl.from_torch(rows, rows[:5]), tmp_path, *settings, model=lambda: model)
    assert json.loads((tmp_path / "metrics.jsonl").read_text())["train_loss"] == pytest.approx(expected, 1e-5)
