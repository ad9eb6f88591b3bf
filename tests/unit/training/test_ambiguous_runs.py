"""Float targets that are all 0 or 1 need a named loss, and stored runs keep their guesses."""

import json
import re

import numpy as np
import pytest
import torch
from laws.batch_runs import QUIET, points, train, weights
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.errors import ModelError

X, CLASSES = points(24, 0)
BINARY = (X[:, 0] > 0).float()
LOCAL = {"data": {"name": "digits", "local": True}, "parties": 2}
ALL_0_OR_1 = "floats, and all 0 or 1"


def line(outputs=1):
    return lambda: nn.Linear(5, outputs)


def rows(y, part=slice(None)):
    return list(zip(X[part], y[part], strict=True))


ENTRIES = {
    "arrays": lambda y: hpc_fl.from_arrays("mine", X, y, X, y),
    "on demand": lambda y: hpc_fl.from_torch(rows(y), rows(y)),
    "sites": lambda y: hpc_fl.from_torch({site: TensorDataset(X, y) for site in "abc"}, TensorDataset(X, y)),
}


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize("y", [BINARY, (X[:, :3] > 0).float()], ids=["one label", "several labels"])
def test_float_labels_are_refused_until_the_loss_is_named(tmp_path, entry, y):
    model = line(y[0].numel())
    with pytest.raises(ModelError, match=ALL_0_OR_1):
        train(tmp_path, model, lambda _: ENTRIES[entry](y), ranks=2)
    result = train(tmp_path, model, lambda _: ENTRIES[entry](y), training={"loss": "bce"})
    expected = functional.binary_cross_entropy_with_logits(result.model(X).view(y.shape), y)
    assert result.loss == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize("ranks", [1, 2])
def test_counts_are_a_regression_although_one_site_and_the_test_set_have_only_0_and_1(tmp_path, ranks):
    counts = BINARY.clone()
    counts[13] = 2
    data = hpc_fl.from_torch({"a": rows(BINARY), "b": rows(counts)}, rows(BINARY))
    result = train(tmp_path, line(), lambda _: data, ranks=ranks, parties=2)
    assert result.loss == pytest.approx(functional.mse_loss(result.model(X)[:, 0], BINARY).item(), rel=1e-5)


def test_a_table_that_is_declared_a_regression_needs_no_loss(tmp_path):
    table = tmp_path / "table.csv"
    np.savetxt(table, torch.column_stack([X, BINARY]), delimiter=",", header="a,b,c,d,e,y", comments="")
    data = {"name": "files", "train": str(table), "target": "y", "task": "regression"}
    assert train(tmp_path / "run", line(), lambda _: None, data=data).accuracy is None


def test_sites_with_local_data_go_by_the_shared_test_set(tmp_path):
    def site(test_y):
        return lambda rank: hpc_fl.from_torch(
            {f"site{rank}": TensorDataset(X + rank, BINARY)}, TensorDataset(X, test_y)
        )

    with pytest.raises(ModelError, match=ALL_0_OR_1):
        train(tmp_path, line(), site(BINARY), ranks=2, **LOCAL)
    assert train(tmp_path, line(), site(2 * BINARY), ranks=2, **LOCAL).accuracy is None


def test_a_site_without_a_shared_test_set_warns_only_itself(tmp_path, caplog):
    def site(rank):
        y = X[:, 0] if rank else BINARY
        return hpc_fl.from_arrays(f"site{rank}", X + rank, y, X - rank, y)

    train(tmp_path, line(), site, ranks=2, **LOCAL)
    assert caplog.text.count("targets are all 0 or 1") == 1


def shifted_error(outputs, targets):
    return (outputs[:, 0] - targets.cumsum(-1).reshape(-1)).square()


def test_a_loss_that_means_something_else_for_each_shape_of_targets_is_refused(tmp_path):
    with pytest.raises(ModelError, match=r"different values for targets \(b,\) and \(b, 1\)"):
        train(
            tmp_path,
            line(),
            lambda _: ENTRIES["arrays"](X[:, 0]),
            training={"loss": f"{__name__}:shifted_error"},
        )


class OptionalLoss(nn.Linear):
    def forward(self, x, labels=None):
        logits = super().forward(x)
        return logits if labels is None else 5 * functional.cross_entropy(logits, labels)


def scored_on_columns(_model, batches, _context):
    assert all(y.dim() == 2 for _, y in batches)
    return {"loss": 1.0}


@pytest.mark.parametrize(
    ("model", "y", "loss", "evaluate"),
    [
        (line(), BINARY, "mse", scored_on_columns),
        (lambda: OptionalLoss(5, 3), CLASSES, "cross_entropy", None),
        (lambda: nn.Sequential(nn.Linear(5, 3), nn.Softmax(1)), CLASSES, "cross_entropy", None),
    ],
)
def test_a_stored_run_keeps_the_loss_and_the_batches_that_were_guessed(tmp_path, model, y, loss, evaluate):
    def run(folder, rounds, **training):
        settings = {"rounds": rounds, "parties": 2, "partition": "shuffle", "telemetry": QUIET}
        config = hpc_fl.make_config(settings | {"training": {"executor": "loop"} | training})
        options = {"model": model, "dataset": ENTRIES["arrays"](y), "evaluate": evaluate}
        return hpc_fl.train(config, run_dir=folder, resume=folder.exists(), **options)

    stored = tmp_path / "stored"
    run(stored, 1, loss=loss, batches="converted")
    settings = (stored / "config.yaml").read_text().replace(f"loss: {loss}", "loss: auto")
    settings = re.sub(r"^format: \d+", "format: 14", settings.replace("batches: converted", "batches: null"))
    (stored / "config.yaml").write_text(settings)
    (stored / "config.lock.yaml").unlink()
    facts = json.loads((stored / "versions.json").read_text())
    (stored / "versions.json").write_text(json.dumps(facts | {"format": 14}))

    expected = run(tmp_path / "named", 2, loss=loss, batches="converted")
    assert torch.equal(weights(run(stored, 2)), weights(expected))


class TwoTerms(nn.Linear):
    """Returns ``pack(logits, cross-entropy, penalty)`` if it gets its labels."""

    def __init__(self, pack):
        super().__init__(5, int(CLASSES.max()) + 1)
        self.pack = pack

    def forward(self, x, y_true=None):
        logits = super().forward(x)
        if y_true is None:
            return logits
        return self.pack(logits, functional.cross_entropy(logits, y_true), logits.square().mean())


class NeedsLabels(TwoTerms):
    def forward(self, x, labels):
        return super().forward(x, labels)


def classes(_):
    return ENTRIES["arrays"](CLASSES)


@pytest.mark.parametrize(
    "pack",
    [
        lambda logits, error, penalty: {"logits": logits, "total_loss": error + penalty},
        lambda _, error, penalty: {"error": error, "penalty": penalty, "total_loss": error + penalty},
    ],
    ids=["beside logits", "beside its terms"],
)
def test_a_total_is_the_loss(tmp_path, pack):
    result = train(tmp_path, lambda: TwoTerms(pack), classes)
    logits = result.model(X)
    expected = functional.cross_entropy(logits, CLASSES) + logits.square().mean()
    assert result.loss == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize("model", [TwoTerms, NeedsLabels])
@pytest.mark.parametrize(
    "pack",
    [
        lambda logits, error, penalty: {"logits": logits, "error": error, "penalty": penalty},
        lambda logits, error, penalty: (logits, {"error": error, "penalty": penalty}),
    ],
    ids=["dictionary", "tuple"],
)
def test_terms_without_a_total_are_refused(tmp_path, model, pack):
    with pytest.raises(ModelError, match="none of them is named loss"):
        train(tmp_path, lambda: model(pack), classes)


def test_a_scalar_that_ignores_the_labels_is_no_term(tmp_path):
    def pack(logits, _, penalty):
        return {"logits": logits, "scale": penalty.detach(), "total": torch.tensor(len(logits))}

    result = train(tmp_path, lambda: NeedsLabels(pack), classes)
    expected = functional.cross_entropy(result.model(X, CLASSES)["logits"], CLASSES)
    assert result.loss == pytest.approx(expected.item(), rel=1e-5)
