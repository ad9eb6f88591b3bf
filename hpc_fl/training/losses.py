"""Losses, one value per sample, with the gradient at the model's output in closed form.

Per-sample losses let a batch carry weights: incomplete batches, and many parties in one product. The closed
form saves the executor that trains many parties at once a third of its operations (no graph through the
loss).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from math import prod
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F  # noqa: N812 - torch's own idiom

from hpc_fl.errors import ModelError
from hpc_fl.training.upload import upload

IGNORED: Final = -100
"""The label of a position that does not count (padding), as in torch."""


class Loss(ABC):
    """A loss over outputs (..., b, *out) and targets (..., b, *target); leading dimensions are parties.

    A closed form is :meth:`prepare`, :meth:`gradient` and :meth:`value`; here there is none, and autograd
    differentiates :meth:`per_sample`.
    """

    classifies: bool = False
    """Whether a prediction is right or wrong: then accuracy can be measured."""

    @abstractmethod
    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """One loss a sample, (b,), for outputs (b, *out): the mean over a sample's own positions, where one
        whose label is :data:`IGNORED` counts as 0.
        """

    def shares(self, targets: Tensor) -> Tensor | None:
        """The share of each sample's positions that count, (b,), None where all do: the loss of a batch is
        the sum of :meth:`per_sample` over the sum of these.
        """
        return None

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...] | None:
        """What the closed form needs of targets (..., b, *target) and weights (..., b); dimensions are kept.
        None where there is no closed form.
        """
        return None

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        """The gradient of each party's weighted loss at its outputs (B, b, *out), and before it what
        :meth:`value` makes the losses of, of the same shape. ``prepared``: for these B parties and b samples.
        """
        raise ModelError(f"{type(self).__name__} has no closed form: its per_sample() is differentiated")

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        """The weighted loss of each party over S steps, (B,): worked out together they take a call, not S.
        ``kept`` (S, B, b, *out): from :meth:`gradient`; ``prepared`` (S, B, b, ...).
        """
        raise ModelError(f"{type(self).__name__} has no closed form: its values are per_sample()'s")


_SMALLEST_SHARE: Final = 1e-12
"""Less than one position of any batch: a batch without a label that counts has a loss of 0, not of 0/0."""


def batch_loss(loss: Loss, outputs: Tensor, targets: Tensor) -> Tensor:
    """The mean loss of a batch over all its positions that count, a scalar; as torch reduces it."""
    losses, shares = loss.per_sample(outputs, targets), loss.shares(targets)
    return losses.mean() if shares is None else losses.sum() / batch_weight(loss, targets)


def batch_weight(loss: Loss, targets: Tensor) -> Tensor | int:
    """What the sum of :meth:`Loss.per_sample` over a batch is divided by."""
    shares = loss.shares(targets)
    return len(targets) if shares is None else shares.sum().clamp(min=_SMALLEST_SHARE)


def _over_positions(values: Tensor, dims: int) -> Tensor:
    """The mean over all but the first ``dims`` dimensions."""
    return values.flatten(dims).mean(-1) if values.dim() > dims else values


class CrossEntropy(Loss):
    """Softmax cross-entropy: logits (b, ..., C), classes in the last dimension; int64 targets (b, ...)."""

    classifies = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        losses = F.cross_entropy(
            outputs.flatten(0, -2), targets.flatten(), reduction="none", ignore_index=IGNORED
        )
        return _over_positions(losses.view(targets.shape), 1)

    def shares(self, targets: Tensor) -> Tensor | None:
        return _over_positions((targets != IGNORED).float(), 1) if targets.dim() > 1 else None

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        if targets.dim() > weights.dim():
            counted = targets != IGNORED
            shares = weights * _over_positions(counted.to(weights.dtype), weights.dim())
            counting = shares.sum(-1, keepdim=True).clamp(min=_SMALLEST_SHARE)
            weights = weights * (weights.sum(-1, keepdim=True) / counting)
            weights = _fit(weights / prod(targets.shape[weights.dim() :]), targets) * counted
            targets = targets.clamp(min=0)
        spread = weights.unsqueeze(-1)
        return targets.unsqueeze(-1), spread, -spread

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        index, weight, minus_weight = prepared
        log_p = torch.log_softmax(outputs, -1)
        return log_p, log_p.exp().mul_(weight).scatter_add_(-1, index, minus_weight)

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        index, _, minus_weight = prepared
        return _by_party(kept.gather(-1, index).mul_(minus_weight))


class Balanced(CrossEntropy):
    """Cross-entropy in which every class counts alike, however few samples it has. ``counts`` (C,): how many.
    ``plain``: by which models are measured.
    """

    def __init__(self, counts: Tensor) -> None:
        there = counts > 0
        self._weights = torch.where(there, counts.sum() / (there.sum() * counts.clamp(min=1)), 0.0).float()
        self._weights_on = {self._weights.device: self._weights}
        self.plain = LOSSES["cross_entropy"]

    def _of(self, targets: Tensor) -> Tensor:
        if targets.device not in self._weights_on:
            self._weights_on[targets.device] = upload(self._weights.cpu(), targets.device)
        return self._weights_on[targets.device][targets]

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().per_sample(outputs, targets) * self._of(targets)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        return super().prepare(targets, weights * self._of(targets))


class MeanSquaredError(Loss):
    """Mean over the outputs of (output - target)^2; a last dimension of 1 may be missing from the targets."""

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return _over_positions((outputs - _aligned(targets, outputs)).square(), 1)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        return targets, weights

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        targets, weights = prepared
        difference = outputs - _aligned(targets, outputs)
        return difference, difference * self._shares(difference, weights).mul(2.0)

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        return _by_party(kept.square().mul_(self._shares(kept, prepared[1])))

    @staticmethod
    def _shares(difference: Tensor, weights: Tensor) -> Tensor:
        """The weight of each output in its party's loss."""
        outputs = prod(difference.shape[weights.dim() :])
        return _fit(weights / outputs, difference)


def _aligned(targets: Tensor, outputs: Tensor) -> Tensor:
    """The targets in the shape of the outputs, from which it may differ by a last dimension of 1."""
    shapes = [shape[:-1] if shape[-1:] == (1,) else shape for shape in (targets.shape, outputs.shape)]
    if shapes[0] != shapes[1]:
        raise ValueError("one target for each output is expected")
    return targets.reshape(outputs.shape)


class BinaryCrossEntropy(Loss):
    """Mean over k labels, each of which a sample has or not: logits (b, k), targets (b, k) from 0 to 1."""

    classifies = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return _over_positions(_binary(outputs, targets), 1)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        return targets.float(), _fit(weights / prod(targets.shape[weights.dim() :]), targets)

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        targets, weights = prepared
        return outputs, outputs.sigmoid().sub(targets).mul(weights)

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        targets, weights = prepared
        return _by_party(_binary(kept, targets).mul_(weights))


def _binary(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(outputs, targets.to(outputs.dtype), reduction="none")


def _by_party(values: Tensor) -> Tensor:
    """The sum of (S, B, ...) over all but the parties, (B,)."""
    return values.sum((0, *range(2, values.dim())))


def _fit(weights: Tensor, like: Tensor) -> Tensor:
    """``weights`` (..., b) expanded to the shape of ``like`` (..., b, *rest)."""
    return weights.reshape(*weights.shape, *(1,) * (like.dim() - weights.dim())).expand(like.shape)


class Hinge(Loss):
    """The loss of a support vector machine: scores (b, C), classes (b,). The mean over the other classes of
    max(0, 1 - score of the right one + theirs), as torch's ``multi_margin_loss``.
    """

    classifies = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.multi_margin_loss(outputs, targets, reduction="none")


class CustomLoss(Loss):
    """A user's function (outputs (b, ...), targets (b, ...)) -> (b,): one loss a sample, no reduction."""

    def __init__(self, function: Callable[[Tensor, Tensor], Tensor], classifies: bool = False) -> None:
        self.function = function
        self.classifies = classifies

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        losses = self.function(outputs, targets)
        if losses.shape != outputs.shape[:1]:
            raise ModelError(
                f"the loss function returned shape {tuple(losses.shape)} for a batch of {outputs.shape[0]}: "
                "return one loss per sample (reduction='none', then the mean over a sample's own positions)"
            )
        return losses


LOSSES: Final[dict[str, Loss]] = {
    "cross_entropy": CrossEntropy(),
    "hinge": Hinge(),
    "mse": MeanSquaredError(),
    "bce": BinaryCrossEntropy(),
}
"""Losses by the names that a configuration uses."""

ONE_CLASS: Final = ("cross_entropy", "hinge")
"""Those for samples with one class each."""
