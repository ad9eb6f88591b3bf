"""Ignored labels (-100), multi-label targets and invalid labels."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from sklearn.metrics import f1_score
from torch import Tensor, nn

import hpc_fl
from hpc_fl.core.flat import FlatModel
from hpc_fl.data import ArraySource, Dataset, PartyStore, from_arrays
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork
from hpc_fl.training.executors.batched import VmapExecutor
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.objectives.losses import LOSSES, Loss
from hpc_fl.training.optim import OptimizerSpec

VOCABULARY, LENGTH = 7, 5
GONE = 1
"""The party of which no label counts."""


def tokens(n: int = 24, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Sequences of unequal length, padded; a third of the sequences has no label at all."""
    rng = np.random.default_rng(seed)
    x, y = (rng.integers(VOCABULARY, size=(n, LENGTH)) for _ in range(2))
    y[np.arange(LENGTH) >= rng.integers(1, LENGTH + 1, size=n)[:, None]] = -100
    y[n // 3 : 2 * n // 3] = -100
    return x, y


def decoder() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(VOCABULARY, 6), nn.Tanh(), nn.Linear(6, VOCABULARY))


def tagger() -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(4, 3)


def executor(kind: str, flat: FlatModel, store: PartyStore, loss: Loss, steps: LocalSteps) -> Executor:
    work = LocalWork(steps, OptimizerSpec("SGD", {"lr": 0.5}), loss, seed=0)
    if kind == "vmap":
        return VmapExecutor(flat, store, work)
    return LoopExecutor(flat, store, work, LocalBuffers(flat))


def reference(module: nn.Module, x: Tensor, y: Tensor, *, lr: float = 0.5) -> tuple[Tensor, float]:
    """The update and the loss of a step of torch's own on all the rows."""
    loss = nn.functional.cross_entropy(module(x).flatten(0, -2), y.flatten())
    grads = torch.autograd.grad(loss, list(module.parameters()))
    return -lr * torch.cat([g.flatten() for g in grads]), loss.item()


@pytest.mark.parametrize("kind", ["loop", "vmap"])
def test_padding_counts_as_torch_counts_it(kind: str) -> None:
    x, y = map(torch.from_numpy, tokens())
    store = PartyStore(x, y, range(3), [8, 8, 8])
    flat = FlatModel(decoder())
    received = flat.values.clone()
    found = executor(kind, flat, store, LOSSES["cross_entropy"], LocalSteps(None)).train(
        [0, 1, 2], received, 0
    )
    seen = {}
    for trained in found:
        for place, party in enumerate(trained.party_ids):
            seen[party] = trained.update[place].clone(), trained.loss[place], trained.samples[place]
    flat.load(received)
    for party, (update, loss, samples) in seen.items():
        assert samples == pytest.approx(float((store[party][1] != -100).sum()) / LENGTH)
        if party == GONE:
            assert (update == 0).all()
            assert loss == 0
            continue
        expected, expected_loss = reference(flat.module, *store[party])
        torch.testing.assert_close(update, expected, rtol=1e-4, atol=1e-6)
        assert float(loss) == pytest.approx(expected_loss, rel=1e-5)


def run(dataset: Dataset, model: Any, folder: Path, **changes: Any) -> hpc_fl.Result:
    config = {
        "parties": 3,
        "rounds": 1,
        "partition": "shuffle",
        "telemetry": QUIET,
        "training": {"batch_size": None, "epochs": 1, "optimizer": {"lr": 0.5}, "executor": "loop"},
    }
    merged = {**config, **changes}
    return hpc_fl.train(hpc_fl.make_config(merged), model=model, dataset=dataset, run_dir=folder / "run")


def test_parties_weigh_by_the_labels_that_count(tmp_path: Path) -> None:
    """One step of everybody is one step on all the data; the scores are torch's."""
    (x, y), (x_test, y_test) = tokens(), tokens(13, 1)
    result = run(from_arrays("padded", x, y, x_test, y_test), decoder, tmp_path)
    module = decoder()
    expected, _ = reference(module, torch.from_numpy(x), torch.from_numpy(y))
    change = [p - q for p, q in zip(result.model.parameters(), module.parameters(), strict=True)]
    torch.testing.assert_close(torch.cat([c.flatten() for c in change]), expected, rtol=1e-4, atol=1e-6)
    outputs = result.model(torch.from_numpy(x_test))
    targets = torch.from_numpy(y_test)
    loss = nn.functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())
    counted = targets != -100
    assert result.loss == pytest.approx(loss.item(), rel=1e-5)
    assert result.accuracy == pytest.approx(float((outputs.argmax(-1) == targets)[counted].float().mean()))


def test_accuracy_ignores_padding_with_a_custom_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def smoothed(outputs: Tensor, targets: Tensor) -> Tensor:
        losses = nn.functional.cross_entropy(
            outputs.mT, targets, reduction="none", label_smoothing=0.1, ignore_index=-100
        )
        return losses.mean(1)

    monkeypatch.setattr("hpc_fl.engine.trials.users_loss.import_function", lambda *_: smoothed)
    (x, y), (x_test, y_test) = tokens(), tokens(13, 1)
    training = {"loss": "mine:smoothed", "executor": "loop"}
    result = run(from_arrays("padded", x, y, x_test, y_test), decoder, tmp_path, training=training)
    targets = torch.from_numpy(y_test)
    right = result.model(torch.from_numpy(x_test)).argmax(-1) == targets
    assert result.accuracy == pytest.approx(float(right[targets != -100].float().mean()))


@pytest.mark.parametrize("label", [VOCABULARY, -1])
@pytest.mark.parametrize("part", ["training", "held-out"])
def test_labels_outside_of_the_classes_are_named_before_the_start(
    label: int, part: str, tmp_path: Path
) -> None:
    arrays = {"training": tokens(), "held-out": tokens(13, 1)}
    arrays[part][1][-1, 0] = label
    train = ArraySource(*arrays["training"])
    test = ArraySource(*arrays["held-out"])
    with pytest.raises(DataError, match=f"label {label} among the {part} .* 0 to 6.*ignore_label.* -100"):
        run(Dataset("padded", train, test, VOCABULARY), decoder, tmp_path)


def several(dtype: str = "int64", n: int = 30, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((n, 4)).astype(np.float32)
    return x, (x[:, :3] + 0.3 * rng.standard_normal((n, 3)) > 0.5).astype(dtype)


@pytest.mark.parametrize("kind", ["loop", "vmap"])
@pytest.mark.parametrize("dtype", ["int64", "bool", "float32"])
def test_multi_label_targets_are_trained_and_scored(kind: str, dtype: str, tmp_path: Path) -> None:
    (x, y), (x_test, y_test) = several(dtype), several(dtype, 20, 1)
    np.savez(tmp_path / "mine.npz", x=x, y=y, x_test=x_test, y_test=y_test)
    training = {"loss": "bce", "executor": kind, "optimizer": {"lr": 0.5}, "batch_size": 7, "epochs": 3}
    config = {
        "data": {"name": "npz", "path": str(tmp_path / "mine.npz")},
        "partition": "shuffle",
        "model": "logistic",
        "parties": 3,
        "rounds": 5,
        "training": training,
        "telemetry": QUIET,
    }
    result = hpc_fl.train(hpc_fl.make_config(config), run_dir=tmp_path / "run")
    assert result.outcome.scores is not None
    y = y_test.astype(np.float32)
    outputs = result.model(torch.from_numpy(x_test)).detach()
    assert result.loss == pytest.approx(
        float(nn.functional.binary_cross_entropy_with_logits(outputs, torch.from_numpy(y))), rel=1e-5
    )
    assert result.accuracy == pytest.approx(np.mean((outputs > 0).numpy() == y))
    assert result.accuracy is not None
    assert result.accuracy > 0.7
    f1 = f1_score(y, (outputs > 0).numpy().astype(int), average="micro")
    assert result.outcome.scores.f1 == pytest.approx(f1)


def test_invalid_labels_are_rejected(tmp_path: Path) -> None:
    x, y = several("float32")
    y[3, 1] = 2.0
    training = {"loss": "bce"}
    with pytest.raises(DataError, match="label 2 among the training samples; expected 0 to 1"):
        run(from_arrays("tags", x, y, x, y), tagger, tmp_path, training=training)
    with pytest.raises(
        DataError, match=r"expected 0 to 1 for bce\. For a regression, set training\.loss=mse"
    ):
        run(from_arrays("tags", x, y.astype(int), x, y.astype(int)), tagger, tmp_path)
    with pytest.raises(DataError, match="several labels a sample"):
        from_arrays("tags", x, y.astype(int), x, y.astype(int), classes=3)
    one = np.zeros(len(x), int)
    with pytest.raises(ConfigError, match=r"training\.loss: got 'bce', but single has one class a sample"):
        run(from_arrays("single", x, one, x, one), tagger, tmp_path, training=training)
