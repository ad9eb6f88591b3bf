"""Refuse a loss that micro-batches would change, because it compares the samples of a batch."""

from __future__ import annotations

import torch

from hpc_fl.config import Config
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import logits_of
from hpc_fl.data import Dataset
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.errors import MicrobatchError
from hpc_fl.models.state.undo import trial
from hpc_fl.training.objectives.losses import Loss, batch_loss
from hpc_fl.training.objectives.objective import OwnLoss


def require_separable_loss(config: Config, model: FlatModel, loss: Loss, dataset: Dataset) -> None:
    """Refuse a loss that plainly compares samples. The steps judge any other on their batches, and warn.

    Args:
        config: The run's configuration. Nothing is checked without pipeline micro-batches.
        model: The model, which is tried on two samples in evaluation mode.
        loss: The training loss.
        dataset: The data.

    Raises:
        MicrobatchError: If a sample's loss depends on the other samples of its batch.
    """
    if config.parallel.total == 1 or config.parallel.microbatches == 1:
        return
    if choose_split(config).kind is SplitKind.UNTRACED:
        return
    is_own_loss = isinstance(loss, OwnLoss)
    with trial(model.module):
        is_separable = (
            _is_own_mean(model, dataset) if is_own_loss else _scores_each_sample(model, loss, dataset)
        )
    if not is_separable:
        source = "the model" if is_own_loss else "training.loss"
        raise MicrobatchError(
            f"parallel.microbatches: {source} compares the samples of a "
            "batch with each other or is no plain mean over them, so micro-batches would give another "
            "gradient: set it to 1, or set parallel.trace: false"
        )


def _is_own_mean(model: FlatModel, dataset: Dataset) -> bool:
    if model.call.additive:
        return True
    with IMPORTING:
        from hpc_fl.training.pipeline.own_loss_check import own_class_weights
    return own_class_weights(model, example_of(dataset.train, 2, model.device)) is not None


@torch.no_grad()
def _scores_each_sample(model: FlatModel, loss: Loss, dataset: Dataset) -> bool:
    """Return whether a sample's loss is independent of the other samples' outputs, judged on two samples."""
    batch = example_of(dataset.train, 2, model.device)
    training = model.module.training
    assert batch.targets is not None, "only a model's own loss needs no targets"
    model.module.eval()
    logits, targets = model.call.align(logits_of(model.run(batch.inputs, batch.targets)), batch.targets)
    model.module.train(training)

    if loss.reduces:  # With equal targets, a weighted mean is a plain one.
        targets = targets[:1].expand_as(targets).contiguous()
        whole = batch_loss(loss, logits, targets)
        halves = torch.stack(
            [batch_loss(loss, *half) for half in zip(logits.chunk(2), targets.chunk(2), strict=True)]
        )
        return any(
            torch.allclose(whole, total, rtol=1e-3, equal_nan=True) for total in (halves.mean(), halves.sum())
        )
    together = loss.per_sample(logits, targets)
    alone = torch.cat(list(map(loss.per_sample, logits.chunk(2), targets.chunk(2))))
    if torch.allclose(together, alone, rtol=1e-3, atol=1e-4, equal_nan=True):
        return True
    if not torch.allclose(together, loss.per_sample(logits, targets), equal_nan=True):
        return True  # A random loss shows nothing here.
    # A weighted mean divides by the weights of all targets, but ignores the other samples' outputs.
    repeated = loss.per_sample(logits[:1].expand_as(logits).contiguous(), targets)
    return torch.allclose(together[0], repeated[0], rtol=1e-3, atol=1e-4, equal_nan=True)
