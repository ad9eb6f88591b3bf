"""Regression, segmentation, detection and integer targets train as a plain PyTorch loop does.

Parties take one full-batch step in each round, so a run equals gradient descent on all samples.
"""

import numpy as np
import pytest
import torch
from laws.batch_runs import train, weights
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError, DataError, ModelError

RATE = 0.3
TRAINED = 17
ROWS = 24
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(ROWS, 5, generator=GENERATOR)
IMAGES = torch.randn(ROWS, 3, 4, 5, generator=GENERATOR)
Y = X.sum(1)

FORMS = {
    "arrays": lambda x, y: hpc_fl.from_arrays("task", x[:TRAINED], y[:TRAINED], x[TRAINED:], y[TRAINED:]),
    "samples": lambda x, y, **options: hpc_fl.from_torch(
        [*zip(x[:TRAINED], y[:TRAINED], strict=True)],
        [*zip(x[TRAINED:], y[TRAINED:], strict=True)],
        **options,
    ),
    "read once": lambda x, y: FORMS["samples"](x, y, on_demand=False),
    "tensors": lambda x, y: hpc_fl.from_torch(
        TensorDataset(x[:TRAINED], y[:TRAINED]), TensorDataset(x[TRAINED:], y[TRAINED:])
    ),
}
WAYS = [("arrays", "loop"), ("arrays", "vmap"), ("samples", "loop"), ("samples", "hogwild")]


def fixed(make):
    """Return a factory whose modules all start with the same parameters."""

    def made():
        module = make()
        generator = torch.Generator().manual_seed(1)
        for parameter in module.parameters():
            parameter.data = 0.3 * torch.randn(parameter.shape, generator=generator)
        return module

    return made


def run(folder, model, data, ranks=1, metrics=None, config=None, **training):
    training = {"batch_size": None, "optimizer": {"name": "SGD", "lr": RATE}} | training
    return train(
        folder, model, lambda _: data, ranks=ranks, metrics=metrics, training=training, **config or {}
    )


def assert_plain(result, model, loss, x, y):
    """Compare with two steps on the mean ``loss(module, x, y)``, and return the plain module."""
    module = model()
    optimizer = torch.optim.SGD(module.parameters(), RATE)
    for _ in range(2):
        optimizer.zero_grad()
        loss(module, x[:TRAINED], y[:TRAINED]).backward()
        optimizer.step()
    torch.testing.assert_close(weights(result), nn.utils.parameters_to_vector(module.parameters()))
    assert result.loss == pytest.approx(loss(module, x[TRAINED:], y[TRAINED:]).item(), rel=1e-5)
    return module


def notices(result):
    return " ".join(event.get("text", "") for event in read_jsonl(result.run_dir / "events.jsonl"))


COLUMN = fixed(lambda: nn.Linear(5, 1))
FLAT = fixed(lambda: nn.Sequential(nn.Linear(5, 1), nn.Flatten(0)))


def mse(module, x, y):
    return F.mse_loss(module(x).reshape(y.shape), y.float())


def squared(outputs, targets):
    return (outputs - targets) ** 2


def row_means(outputs, targets):
    return squared(outputs, targets).reshape(len(outputs), -1).mean(1)


def functional(outputs, targets):
    return F.mse_loss(outputs.squeeze(), targets.squeeze(), reduction="none")


def squeezed(outputs, targets):
    return row_means(outputs.squeeze(1), targets)


def first_column(outputs, targets):
    return squared(outputs[:, 0], targets[:, 0])


def last_axis(outputs, targets):
    return squared(outputs[..., 0], targets[..., 0])


def always_crossed(outputs, targets):
    return row_means(outputs.reshape(-1), targets.reshape(-1, 1))


def ranking(outputs, targets):
    ahead = targets[:, None] > targets
    return (ahead * F.softplus(outputs - outputs[:, None])).mean(1)


@pytest.mark.parametrize(
    ("model", "loss", "form", "executor", "said"),
    [
        (FLAT, squared, "samples", "loop", ""),
        (FLAT, row_means, "arrays", "vmap", ""),
        (FLAT, row_means, "read once", "loop", ""),
        (COLUMN, functional, "tensors", "loop", ""),
        (COLUMN, squeezed, "samples", "hogwild", ""),
        (
            COLUMN,
            row_means,
            "arrays",
            "loop",
            "gets targets of shape (b, 1), because with (b,) it broadcasts",
        ),
        (COLUMN, squared, "samples", "loop", "gets targets of shape (b, 1)"),
        (COLUMN, first_column, "samples", "loop", "gets targets of shape (b, 1), because with (b,) it fails"),
        (COLUMN, last_axis, "arrays", "loop", "gets targets of shape (b, 1), because with (b,) it compares"),
    ],
)
def test_a_loss_gets_the_shape_of_targets_that_it_was_written_for(
    tmp_path, model, loss, form, executor, said
):
    result = run(tmp_path, model, FORMS[form](X, Y), loss=f"{__name__}:{loss.__name__}", executor=executor)
    assert_plain(result, model, mse, X, Y)
    assert said in notices(result) if said else "(b, 1)" not in notices(result)


SEEN = set()


def recording(outputs, targets):
    SEEN.add(targets.dim())
    return squared(outputs.flatten(), targets.flatten())


@pytest.mark.parametrize(("y", "local"), [(Y, False), (Y[:, None], False), (Y, True)])
def test_a_loss_that_takes_both_shapes_sees_only_that_of_the_data(tmp_path, y, local):
    SEEN.clear()
    config = {"data": {"local": True}} if local else {}
    run(tmp_path, FLAT, FORMS["arrays"](X, y), config=config, loss=f"{__name__}:recording")
    assert {y.dim()} == SEEN


def test_a_broadcast_in_every_shape_is_rejected_but_a_loss_over_pairs_is_not(tmp_path):
    with pytest.raises(ModelError, match=r"broadcasts \(4,\) with targets \(4, 1\) to \(4, 4\)"):
        run(tmp_path / "crossed", FLAT, FORMS["arrays"](X, Y), loss=f"{__name__}:always_crossed")
    one = {"parties": 1}
    result = run(tmp_path / "pairs", FLAT, FORMS["arrays"](X, Y), config=one, loss=f"{__name__}:ranking")
    module = FLAT()
    optimizer = torch.optim.SGD(module.parameters(), RATE)
    for _ in range(2):
        optimizer.zero_grad()
        ranking(module(X[:TRAINED]), Y[:TRAINED]).mean().backward()
        optimizer.step()
    torch.testing.assert_close(weights(result), nn.utils.parameters_to_vector(module.parameters()))


class WithLoss(nn.Module):
    def __init__(self, net, loss):
        super().__init__()
        self.net = net
        self.loss = loss

    def forward(self, x, labels):
        logits = self.net(x)
        return {"logits": logits, "loss": self.loss(logits, labels)}


def own_loss(module, x, y):
    return module(x, y)["loss"]


@pytest.mark.parametrize("loss", [F.mse_loss, lambda outputs, targets: squared(outputs, targets).mean()])
def test_a_models_own_loss_does_not_broadcast_the_targets_of_arrays(tmp_path, loss):
    def model():
        return WithLoss(FLAT(), loss)

    assert_plain(run(tmp_path, model, FORMS["tensors"](X, Y)), model, own_loss, X, Y)


def test_a_models_own_binary_loss_gets_its_accuracy(tmp_path):
    def model():
        return WithLoss(FLAT(), F.binary_cross_entropy_with_logits)

    y = (Y > 0).float()
    result = run(tmp_path, model, FORMS["tensors"](X, y))
    predicted = assert_plain(result, model, own_loss, X, y).net(X[TRAINED:]) > 0
    assert result.accuracy == pytest.approx((predicted == y[TRAINED:]).float().mean().item())


def test_metrics_of_a_regression_do_not_broadcast(tmp_path):
    metrics = {
        "flat": lambda outputs, targets: squared(outputs, targets).mean(),
        "numpy": lambda outputs, targets: np.mean(squared(outputs.numpy(), targets.numpy())),
        "column": lambda outputs, targets: squared(outputs, targets[:, 0]).mean(),
    }
    result = run(tmp_path, FLAT, FORMS["samples"](X, Y), ranks=2, metrics=metrics)
    assert result.metrics == pytest.approx(dict.fromkeys(metrics, result.loss), rel=1e-5)


def cross_entropy(module, x, y):
    return F.cross_entropy(module(x), y)


def pixel_losses(outputs, targets):
    return F.cross_entropy(outputs, targets, reduction="none").mean((1, 2))


def pixel_accuracy(outputs, targets):
    return (outputs.argmax(1) == targets)[targets >= 0].float().mean().item()


SEGMENTER = fixed(lambda: nn.Conv2d(3, 3, 3, padding=1))


@pytest.mark.parametrize(("form", "executor"), WAYS)
def test_segmentation_trains_and_scores_with_the_classes_first(tmp_path, form, executor):
    masks = IMAGES.argmax(1)
    masks[:, 0, :2] = -100
    metrics = {"pixels": pixel_accuracy}
    ranks = 2 if executor == "loop" else 1
    result = run(tmp_path, SEGMENTER, FORMS[form](IMAGES, masks), ranks, metrics, executor=executor)
    module = assert_plain(result, SEGMENTER, cross_entropy, IMAGES, masks)
    expected = pixel_accuracy(module(IMAGES[TRAINED:]), masks[TRAINED:])
    assert (result.accuracy, result.metrics["pixels"]) == pytest.approx((expected, expected))


class ClassesLast(nn.Sequential):
    def forward(self, x):
        return super().forward(x).movedim(1, -1).contiguous()


@pytest.mark.parametrize("kind", ["built-in", "function", "own", "last", "compiled"])
def test_as_many_classes_as_rows_and_columns_are_found_where_the_model_puts_them(tmp_path, kind):
    images = IMAGES[:, :, :3, :3].contiguous()
    masks = images.argmax(1)
    models = {"own": lambda: WithLoss(SEGMENTER(), F.cross_entropy), "last": lambda: ClassesLast(SEGMENTER())}
    models["compiled"] = lambda: torch.compile(nn.Sequential(SEGMENTER()), backend="eager")
    loss = f"{__name__}:pixel_losses" if kind == "function" else "auto"
    result = run(tmp_path, models.get(kind, SEGMENTER), FORMS["samples"](images, masks, classes=3), loss=loss)
    module = assert_plain(result, SEGMENTER, cross_entropy, images, masks)
    assert result.accuracy == pytest.approx(pixel_accuracy(module(images[TRAINED:]), masks[TRAINED:]))


def test_what_segmentation_cannot_do_is_rejected_with_a_remedy(tmp_path):
    masks = IMAGES.argmax(1)
    with pytest.raises(DataError, match=r"label 255 among the training .* 0 to 2.*ignore_label=255"):
        run(
            tmp_path / "void",
            SEGMENTER,
            FORMS["arrays"](IMAGES, torch.where(Y[:, None, None] > 2, 255, masks)),
        )
    with pytest.raises(ModelError, match="remove their dimension of size 1"):
        run(tmp_path / "channel", SEGMENTER, FORMS["samples"](IMAGES, masks[:, None], classes=3))
    with pytest.raises(ConfigError, match="distil needs logits with the classes last"):
        run(tmp_path / "distil", SEGMENTER, FORMS["arrays"](IMAGES, masks), config={"strategy": "distil"})
    with pytest.raises(DataError, match="would move an image but not its targets"):
        run(
            tmp_path / "flip",
            SEGMENTER,
            FORMS["arrays"](IMAGES, masks),
            config={"data": {"augment": {"flip": True, "size": 9}}},
        )


def bce(module, x, y):
    return F.binary_cross_entropy_with_logits(module(x).reshape(y.shape), y.float())


INTEGERS = {
    "bce of a column": ("bce", COLUMN, X, (Y > 0).long()),
    "bce of booleans": ("bce", FLAT, X, Y > 0),
    "bce of masks": ("bce", fixed(lambda: nn.Conv2d(3, 1, 1)), IMAGES, (IMAGES[:, 0] > 0).byte()),
    "mse of counts": ("mse", COLUMN, X, Y.abs().long()),
    "mse of several": ("mse", fixed(lambda: nn.Linear(5, 2)), X, (3 * X[:, :2]).int()),
}


@pytest.mark.parametrize(("form", "executor"), WAYS[1:3])
@pytest.mark.parametrize("case", INTEGERS)
def test_bce_and_mse_take_integer_targets(tmp_path, case, form, executor):
    loss, model, x, y = INTEGERS[case]
    result = run(tmp_path, model, FORMS[form](x, y), loss=loss, executor=executor)
    outputs = assert_plain(result, model, {"bce": bce, "mse": mse}[loss], x, y)(x[TRAINED:])
    right = (outputs.flatten() > 0) == y[TRAINED:].flatten()
    assert result.accuracy == (pytest.approx(right.float().mean().item()) if loss == "bce" else None)


def test_a_users_regression_loss_takes_integer_targets(tmp_path):
    y = Y.abs().long()
    result = run(tmp_path, FLAT, FORMS["samples"](X, y), loss=f"{__name__}:squared")
    assert_plain(result, FLAT, mse, X, y)
    assert result.accuracy is None


@pytest.mark.parametrize("form", ["arrays", "samples"])
def test_a_built_in_model_gets_one_output_for_bce_which_takes_only_two_classes(tmp_path, form):
    result = run(tmp_path / "two", None, FORMS[form](X, Y > 0), config={"model": "logistic"}, loss="bce")
    assert result.model(X).shape == (ROWS, 1)
    y = (Y > 0).long().index_fill(0, torch.tensor(5), 2)
    with pytest.raises(DataError, match=r"label 2 .* expected 0 to 1 for bce"):
        run(tmp_path / "three", COLUMN, FORMS[form](X, y), loss="bce")


BOXES = [{"boxes": torch.rand(1 + row % 3, 4, generator=GENERATOR), "name": str(row)} for row in range(ROWS)]
SCENES = [image[:, : 2 + row % 3] for row, image in enumerate(IMAGES)]


class Detector(nn.Module):
    def __init__(self):
        super().__init__()
        self.box = nn.Linear(3, 4)

    def errors(self, images, targets):
        pairs = zip(images, targets, strict=True)
        return torch.stack([squared(self.box(x.mean((1, 2))), true["boxes"]).mean() for x, true in pairs])

    def forward(self, images, labels):
        return {"loss": self.errors(images, labels).mean()}


class LikeTorchvision(Detector):
    """Returns the terms of its loss in training mode, and its predictions otherwise."""

    def forward(self, images, targets=None):
        if not self.training:
            return [{"boxes": self.box(image.mean((1, 2)))} for image in images]
        assert self.box.training or not torch.is_grad_enabled()
        mean = self.errors(images, targets).mean()
        return {"classification": mean / 4, "bbox_regression": 3 * mean / 4}


COLLATORS = {
    "tuples": lambda samples: tuple(zip(*samples, strict=True)),
    "dictionary": lambda samples: {"images": [x for x, _ in samples], "target": [y for _, y in samples]},
}


@pytest.mark.parametrize(
    ("kind", "collator", "training"),
    [
        (Detector, "tuples", {"accumulate": 2, "batch_size": 6}),
        (Detector, "dictionary", {"executor": "hogwild"}),
        (LikeTorchvision, "tuples", {}),
    ],
)
def test_a_detector_gets_its_targets_as_they_were_collated(tmp_path, kind, collator, training):
    data = FORMS["samples"](SCENES, BOXES, collate_fn=COLLATORS[collator])
    result = run(tmp_path, fixed(kind), data, ranks=2, **training)
    assert_plain(result, fixed(kind), lambda module, x, y: module.errors(x, y).mean(), SCENES, BOXES)
    assert "warning" not in notices(result)


def test_a_detector_is_not_traced(tmp_path):
    data = FORMS["samples"](SCENES, BOXES, collate_fn=COLLATORS["tuples"])
    with pytest.raises(ConfigError, match="a list with each sample's targets"):
        run(tmp_path, Detector, data, config={"parallel": {"stages": 2, "trace": True}})


def test_a_list_of_targets_needs_the_models_own_loss(tmp_path):
    data = FORMS["samples"](
        X, BOXES, collate_fn=lambda pairs: (torch.stack([x for x, _ in pairs]), [y for _, y in pairs])
    )
    with pytest.raises(ModelError, match=r"no targets in one tensor.* let forward\(\) take the targets"):
        run(tmp_path, COLUMN, data)
