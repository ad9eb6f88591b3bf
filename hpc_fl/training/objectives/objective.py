"""The loss of batches whose shapes may vary, computed by the model itself or from its logits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import copy

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import ModelCall, logits_of, read_output
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import HpcFlError, ModelError
from hpc_fl.training.objectives.losses import (
    CLASSES_FIRST,
    IGNORED,
    LOSSES,
    CrossEntropy,
    CustomLoss,
    Loss,
    batch_loss,
)


class OwnLoss(Loss):
    """Stands for the mean loss that a model computes itself, as its :class:`ModelCall` describes it."""

    def __init__(self, task: str | None, classes_first: bool = False) -> None:
        self.classes_first = classes_first and task == "cross_entropy"
        self.standard: Loss | None = None
        if self.classes_first:
            self.standard = CLASSES_FIRST
        elif task is not None:
            self.standard = LOSSES[task]
        self.classifies = self.standard is not None and self.standard.classifies
        self.takes_soft_labels = task == "cross_entropy"

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the corresponding built-in loss, for logits that no single model has produced."""
        if self.standard is None:
            raise ModelError("the model's own loss cannot be computed from logits alone: set training.loss")
        return self.standard.per_sample(outputs, targets)

    def shares(self, targets: Tensor) -> Tensor | None:
        return None if self.standard is None else self.standard.shares(targets)


def standard_loss(loss: Loss) -> Loss:
    """Return the built-in loss that a model's own loss corresponds to, and otherwise ``loss`` itself."""
    return (loss.standard or loss) if isinstance(loss, OwnLoss) else loss


def ignoring(loss: Loss, label: int) -> Loss:
    """Return a copy of the loss that ignores ``label`` too."""
    loss = copy(loss)
    loss.ignored = label
    if isinstance(loss, OwnLoss) and loss.standard is not None:
        loss.standard = ignoring(loss.standard, label)
    return loss


def reads_batches(model: FlatModel, store: PartyStore) -> bool:
    """Return whether samples pass through the model as :class:`Batch` objects, not as slices of tensors."""
    return store.on_demand or not model.call.plain


def depends_on_batch(model: FlatModel, loss: Loss) -> bool:
    """Return whether the loss is a batch's scalar that need not be a mean, as a sum is not."""
    return loss.reduces or (isinstance(loss, OwnLoss) and not model.call.additive)


def loss_weight(call: ModelCall, loss: Loss, batch: Batch) -> int:
    """Return the number of labels or rows over which a batch's loss is the mean."""
    if batch.targets is None:
        return batch.rows
    is_by_rows = isinstance(loss, CustomLoss) and not (loss.reduces and loss.classifies)
    if is_by_rows and loss.shares(batch.targets[:0]) is None:
        return batch.rows
    targets = call.predicted(loss.labels_of(batch.targets))
    if isinstance(loss, OwnLoss) and not call.per_label:
        return batch.rows if call.task is None else targets.numel()
    if isinstance(loss, OwnLoss | CrossEntropy | CustomLoss):
        return int((call.predicted(loss.labels_of(batch.host_targets())) != IGNORED).count_nonzero())
    return targets.numel()


def mean_loss(call: ModelCall, loss: Loss, returned: object, targets: Tensor | None) -> Tensor:
    """Return the float32 mean loss of a batch, given what the model returned for it."""
    if not isinstance(loss, OwnLoss):
        assert targets is not None, "only a model's own loss needs no targets"
        mean = batch_loss(loss, *call.align(logits_of(returned), targets))
        if isinstance(loss, CrossEntropy) and targets.dim() == 1 and loss.shares(targets) is None:
            # Unlike a sample, a row such as a graph's node may be ignored. Otherwise the factor is exactly 1.
            return mean * torch.full_like(mean, len(targets)).div_((targets != IGNORED).sum().clamp(min=1))
        return mean

    own_loss = read_output(returned).loss
    if own_loss is None:
        raise ModelError("the model returned no loss for a batch, although it did for the first samples")
    return own_loss.float()


def summed_loss(call: ModelCall, loss: Loss, returned: object, batch: Batch, weight: int) -> Tensor:
    """Return in float64 the sum of a batch's losses, of which :func:`loss_weight` has counted ``weight``."""
    if isinstance(loss, OwnLoss) or loss.reduces or batch.targets is None:
        return mean_loss(call, loss, returned, batch.targets).double() * weight
    outputs, targets = call.align(logits_of(returned), batch.targets)
    positions = 1 if isinstance(loss, CustomLoss) else loss.labels_of(targets)[0].numel()
    return loss.per_sample(outputs, targets).double().sum() * positions


def loss_shares(call: ModelCall, loss: Loss, batches: Sequence[Batch]) -> list[float]:
    """Return the factor of each batch's mean loss in the mean loss of all of them."""
    weights = [loss_weight(call, loss, batch) for batch in batches]
    return [weight / max(1, sum(weights)) for weight in weights]


def backward_batches(model: FlatModel, loss: Loss, batches: Sequence[Batch]) -> Tensor:
    """Add the gradient of the mean loss over the micro-batches to ``.grad``, and return that loss.

    A micro-batch whose labels are all ignored is skipped, because a model's own loss would be 0/0.
    """
    # The labels of a single batch need not be counted.
    is_single = len(batches) == 1 and not (isinstance(loss, OwnLoss) or loss.reduces)
    shares = [1.0] if is_single else loss_shares(model.call, loss, batches)
    total = None
    for batch, share in zip(batches, shares, strict=True):
        if share:
            part_loss = mean_loss(model.call, loss, model.run(batch.inputs, batch.targets), batch.targets)
            part_loss = part_loss if share == 1 else part_loss * share
            part_loss.backward()  # type: ignore[no-untyped-call]
            total = part_loss.detach() if total is None else total + part_loss.detach()
    return torch.zeros((), dtype=torch.float32, device=model.device) if total is None else total


@contextmanager
def naming_failures(samples: str) -> Iterator[None]:
    """Turn a failure of the model or the loss into a ModelError that says on which ``samples`` it failed."""
    try:
        yield
    except HpcFlError, torch.OutOfMemoryError:
        raise
    except (RuntimeError, IndexError, KeyError, TypeError, ValueError) as error:
        reason = str(error).strip().partition("\n")[0]
        raise ModelError(
            f"the model or the loss failed on a batch of {samples} ({type(error).__name__}: {reason}). Check "
            "the shapes and the labels of these samples. Name any void label in training.ignore_label."
        ) from error


def party_name(store: PartyStore, party: int) -> str:
    """Return "party" and the party's name or number, for a message."""
    return f"party {store.name_of(party)}"
