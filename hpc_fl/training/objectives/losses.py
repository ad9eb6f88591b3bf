"""Losses, one value per sample, with the gradient at the model's output in closed form.

Per-sample losses let a batch carry weights: incomplete batches, and many parties in one product. The closed
form saves the executor that trains many parties at once a third of its operations (no graph through the
loss).

If the shape of the outputs is ambiguous, the classes are taken to be last, unless they are the channels of a
final convolution.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from math import prod
from typing import Final, cast

import torch
from torch import Tensor
from torch.nn import functional as F  # noqa: N812 - torch's own idiom
from torch.nn.modules.loss import _Loss

from hpc_fl.core.input_gradients import GRADIENT_ADVICE, lacks_gradients
from hpc_fl.errors import ModelError
from hpc_fl.training.batching.upload import upload

IGNORED: Final = -100
"""The label of a position that does not count (padding), as in torch."""

LossFunction = Callable[[Tensor, Tensor], Tensor]
"""A user's function of (outputs, targets)."""


class Loss(ABC):
    """A loss over outputs (..., b, *out) and targets (..., b, *target), with parties as leading dimensions.

    A subclass must define :meth:`per_sample`, which autograd differentiates. It may add a closed-form
    gradient through :meth:`prepare`, :meth:`gradient` and :meth:`value`.
    """

    classifies: bool = False
    """Whether the task is classification, so that accuracy can be measured."""
    classes_first: bool = False
    """Whether class scores are (b, C, ...), as torch's losses take them, and not (b, ..., C)."""
    scores_probabilities: bool = False
    """Whether each binary target has a probability as its output, which predicts 1 above 0.5."""
    takes_soft_labels: bool = False
    """Whether float targets are probabilities of classes, in the shape of the outputs."""
    ignored: int = IGNORED
    """A label that counts as little as :data:`IGNORED`."""
    ignores_rows: bool = False
    """Whether a sample's only label may be :data:`IGNORED`. Otherwise such labels need no counting."""
    reduces: bool = False
    """Whether a user's function returns one number for a whole batch, so that no sample has its own loss."""

    def masked(self, targets: Tensor) -> Tensor:
        """Return the targets with :data:`IGNORED` in place of the label ``ignored``."""
        if self.ignored == IGNORED or targets.is_floating_point():
            return targets
        return targets.masked_fill(targets == self.ignored, IGNORED)

    def labels_of(self, targets: Tensor) -> Tensor:
        """Return the likeliest classes of soft labels, which count as the right ones, or :meth:`masked`."""
        if self.takes_soft_labels and targets.is_floating_point():
            return targets.argmax(1 if self.classes_first else -1)
        return self.masked(targets)

    @property
    def counts_every_row(self) -> bool:
        """Whether no label is ignored, if the samples have one each."""
        return self.ignored == IGNORED and not self.ignores_rows

    @property
    def default_score(self) -> str:
        """The score that early stopping and the best checkpoint follow by default."""
        # A user's loss on probabilities may be an autoencoder's, whose accuracy says little.
        return "accuracy" if self.classifies and not self.scores_probabilities else "loss"

    @abstractmethod
    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return each sample's loss (b,): the mean over its positions, with :data:`IGNORED` labels as 0."""

    def shares(self, targets: Tensor) -> Tensor | None:
        """Return the fraction (b,) of each sample's positions that is not ignored, or None if none can be.

        A batch's loss is the sum of :meth:`per_sample` divided by the sum of these fractions.
        """
        return None

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...] | None:
        """Precompute the closed form's inputs from targets (..., b, *target) and sample weights (..., b).

        Leading dimensions are kept. None means that the loss has no closed form.
        """
        return None

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        """Return an intermediate for :meth:`value`, and the weighted loss's gradient at ``outputs``.

        Both have the shape (B, b, *out) of ``outputs``. ``prepared`` comes from :meth:`prepare`.
        """
        raise ModelError(f"{type(self).__name__} has no closed form: its per_sample() is differentiated")

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        """Return each party's weighted loss (B,), summed over S steps in one call.

        ``kept`` (S, B, b, *out) stacks the intermediates of :meth:`gradient`, and ``prepared`` its inputs.
        """
        raise ModelError(f"{type(self).__name__} has no closed form: its values are per_sample()'s")


_SMALLEST_SHARE: Final = 1e-12
"""A lower bound for denominators, so that a batch whose labels are all ignored has loss 0 and not 0/0."""
_SMALLEST_PROBABILITY: Final = 1e-30
"""Added to a probability, so that the gradient of its logarithm is finite."""


def batch_loss(loss: Loss, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return a batch's mean loss over all positions that are not ignored, as torch reduces it."""
    if isinstance(loss, CustomLoss):
        losses = loss.values(outputs, targets)
        shares = loss.shares(targets) if losses.dim() else None
        return losses.mean() if shares is None else (losses * shares).sum() / batch_weight(loss, targets)
    losses = loss.per_sample(outputs, targets)
    shares = loss.shares(targets)
    return losses.mean() if shares is None else losses.sum() / batch_weight(loss, targets)


def batch_weight(loss: Loss, targets: Tensor) -> Tensor | int:
    """Return the denominator that turns the sum of :meth:`Loss.per_sample` into the batch's mean loss."""
    shares = loss.shares(targets)
    return len(targets) if shares is None else shares.sum().clamp(min=_SMALLEST_SHARE)


def _mean_over_positions(values: Tensor, dims: int) -> Tensor:
    """The mean over all but the first ``dims`` dimensions."""
    return values.flatten(dims).mean(-1) if values.dim() > dims else values


def _label_shares(loss: Loss, targets: Tensor) -> Tensor | None:
    """Return :meth:`Loss.shares` for a loss that is a mean over the labels that are not ignored."""
    if targets.is_floating_point() or (targets.dim() == 1 and loss.counts_every_row):
        return None
    return _mean_over_positions((loss.masked(targets) != IGNORED).float(), 1)


class CrossEntropy(Loss):
    """Softmax cross-entropy: logits (b, ..., C), classes in the last dimension; int64 targets (b, ...).

    Float targets are soft labels, in the shape of the logits.
    """

    classifies = takes_soft_labels = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if targets.is_floating_point():
            if outputs.shape != targets.shape:
                raise ValueError("soft labels need one output for each class")
            return _mean_over_positions(-(targets * outputs.log_softmax(-1)).sum(-1), 1)
        if outputs.shape[:-1] != targets.shape:
            raise ValueError("one target for each position is expected")
        targets = self.masked(targets)
        if targets.dim() == 1:  # The reshaping below shows in the step of a small model.
            return F.cross_entropy(outputs, targets, reduction="none", ignore_index=IGNORED)
        losses = F.cross_entropy(
            outputs.flatten(0, -2), targets.flatten(), reduction="none", ignore_index=IGNORED
        )
        return _mean_over_positions(losses.view(targets.shape), 1)

    def shares(self, targets: Tensor) -> Tensor | None:
        return _label_shares(self, targets)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...] | None:
        if targets.is_floating_point():
            return None
        if targets.dim() > weights.dim() or not self.counts_every_row:
            # A sample has several positions. Spread the batch's total weight over those that are not
            # ignored. An ignored position gets the weight 0, and any valid label.
            targets = self.masked(targets)
            counted = targets != IGNORED
            shares = weights * _mean_over_positions(counted.to(weights.dtype), weights.dim())
            total_share = shares.sum(-1, keepdim=True).clamp(min=_SMALLEST_SHARE)
            weights = weights * (weights.sum(-1, keepdim=True) / total_share)
            weights = _expand_weights(weights / prod(targets.shape[weights.dim() :]), targets) * counted
            targets = targets.clamp(min=0)
        column_weights = weights.unsqueeze(-1)
        return targets.unsqueeze(-1), column_weights, -column_weights

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        index, weight, minus_weight = prepared
        log_p = torch.log_softmax(outputs, -1)
        # The gradient is weight * (softmax - one_hot(target)).
        return log_p, log_p.exp().mul_(weight).scatter_add_(-1, index, minus_weight)

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        index, _, minus_weight = prepared
        return _sum_per_party(kept.gather(-1, index).mul_(minus_weight))


class ClassesFirstCrossEntropy(CrossEntropy):
    """Softmax cross-entropy in torch's layout, as for segmentation: logits (b, C, ...), targets (b, ...)."""

    classes_first = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if targets.is_floating_point():
            targets = targets.movedim(1, -1)
        return super().per_sample(outputs.movedim(1, -1), targets)

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        log_p, gradient = super().gradient(outputs.movedim(2, -1), *prepared)
        return log_p, gradient.movedim(-1, 2)


def scores_classes(outputs: Tensor, targets: Tensor, dim: int) -> bool:
    """Return whether the outputs have the shape of integer targets, plus several classes in ``dim``."""
    if targets.is_floating_point() or not targets.dim() or outputs.dim() != targets.dim() + 1:
        return False
    return outputs.shape[dim] > 1 and outputs.select(dim, 0).shape == targets.shape


class BalancedCrossEntropy(CrossEntropy):
    """Cross-entropy weighted by inverse class frequency, given the sample ``counts`` (C,) of the classes.

    ``plain`` is the unweighted loss, which evaluation uses.
    """

    def __init__(self, counts: Tensor) -> None:
        # A class's weight is samples / (classes * its samples), so that the mean weight of a sample is 1.
        present = counts > 0
        self._weights = torch.where(
            present, counts.sum() / (present.sum() * counts.clamp(min=1)), 0.0
        ).float()
        self._weights_on = {self._weights.device: self._weights}
        self.plain = LOSSES["cross_entropy"]

    def _class_weights(self, targets: Tensor) -> Tensor:
        if targets.device not in self._weights_on:
            self._weights_on[targets.device] = upload(self._weights.cpu(), targets.device)
        return self._weights_on[targets.device][targets]

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().per_sample(outputs, targets) * self._class_weights(targets)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...] | None:
        return super().prepare(targets, weights * self._class_weights(targets))


class MeanSquaredError(Loss):
    """Mean over the outputs of (output - target)^2. Their shapes may differ in dimensions of size 1."""

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return _mean_over_positions((outputs - _match_shape(targets, outputs)).square(), 1)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        return targets, weights

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        targets, weights = prepared
        difference = outputs - _match_shape(targets, outputs)
        return difference, difference * self._output_weights(difference, weights).mul(2.0)

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        return _sum_per_party(kept.square().mul_(self._output_weights(kept, prepared[1])))

    @staticmethod
    def _output_weights(difference: Tensor, weights: Tensor) -> Tensor:
        """The weight of each output in its party's loss."""
        outputs = prod(difference.shape[weights.dim() :])
        return _expand_weights(weights / outputs, difference)


def one_output_each(outputs: Tensor, targets: Tensor) -> bool:
    """Return whether the shapes of outputs and targets differ at most in dimensions of size 1."""
    output_sizes, target_sizes = ([size for size in part.shape if size != 1] for part in (outputs, targets))
    return output_sizes == target_sizes


def _match_shape(targets: Tensor, outputs: Tensor) -> Tensor:
    if not one_output_each(outputs, targets):
        raise ValueError("one target for each output is expected")
    return targets.reshape(outputs.shape)


class BinaryCrossEntropy(Loss):
    """Binary cross-entropy, averaged over k labels: a logit for each target in [0, 1], as in (b, k)."""

    classifies = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return _mean_over_positions(_binary_cross_entropy(outputs, targets), 1)

    def prepare(self, targets: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        return targets.float(), _expand_weights(weights / prod(targets.shape[weights.dim() :]), targets)

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        targets, weights = (_match_shape(tensor, outputs) for tensor in prepared)
        return outputs, outputs.sigmoid().sub(targets).mul(weights)

    def value(self, kept: Tensor, *prepared: Tensor) -> Tensor:
        targets, weights = (_match_shape(tensor, kept) for tensor in prepared)
        return _sum_per_party(_binary_cross_entropy(kept, targets).mul_(weights))


def _binary_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    targets = _match_shape(targets, outputs).to(outputs.dtype)
    return F.binary_cross_entropy_with_logits(outputs, targets, reduction="none")


class ProbabilityCrossEntropy(Loss):
    """Binary cross-entropy of probabilities, as ``nn.BCELoss``, which refuses NaN and a GPU's autocast."""

    classifies = scores_probabilities = True
    default_score = "accuracy"

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        targets = _match_shape(targets, outputs).to(outputs.dtype)
        return _mean_over_positions(-targets * _log(outputs) - (1 - targets) * _log(1 - outputs), 1)


class NegativeLogLikelihood(CrossEntropy):
    """The cross-entropy -log p(label) of a model that ends in a softmax, for integer targets."""

    def __init__(self, of_logits: CrossEntropy) -> None:
        self._of_logits = of_logits  # The logarithms of probabilities are logits of these probabilities.
        self.classes_first = of_logits.classes_first

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self._of_logits.per_sample(_log(outputs), self.masked(targets))

    def gradient(self, outputs: Tensor, *prepared: Tensor) -> tuple[Tensor, Tensor]:
        log_p, at_logits = self._of_logits.gradient(_log(outputs), *prepared)
        return log_p, torch.where(outputs == 0, 0.0, at_logits / (outputs + _SMALLEST_PROBABILITY))


def _log(probabilities: Tensor) -> Tensor:
    # As in torch, the logarithm of 0 is -100.
    return torch.where(probabilities == 0, -100.0, (probabilities + _SMALLEST_PROBABILITY).log())


def _sum_per_party(values: Tensor) -> Tensor:
    """The sum of (S, B, ...) over all but the parties, (B,)."""
    return values.sum((0, *range(2, values.dim())))


def _expand_weights(weights: Tensor, like: Tensor) -> Tensor:
    """``weights`` (..., b) expanded to the shape of ``like`` (..., b, *rest)."""
    return weights.reshape(*weights.shape, *(1,) * (like.dim() - weights.dim())).expand(like.shape)


class Hinge(Loss):
    """The multi-class hinge loss of a support vector machine, as torch's ``multi_margin_loss``."""

    classifies = True

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.multi_margin_loss(outputs, targets, reduction="none")


@dataclass(eq=False)
class CustomLoss(Loss):
    """A user's function (outputs (b, ...), targets (b, ...)) that returns each sample's loss or a scalar.

    Attributes:
        function: The function.
        classifies: See :class:`Loss`.
        classes_first: See :class:`Loss`.
        flat_targets: Whether the function gets targets (b, 1) as (b,).
        notice: Why it gets that shape, if the user may expect the other one.
        takes_soft_labels: See :class:`Loss`.
        depends_on_shape: Whether targets (b,) and (b, 1) both work, and give different losses.
        reached: The ids of the parameters that the function uses itself, and not through the outputs.
    """

    function: LossFunction
    classifies: bool = False
    classes_first: bool = False
    flat_targets: bool = False
    notice: str = ""
    takes_soft_labels: bool = False
    depends_on_shape: bool = False
    reached: frozenset[int] = frozenset()

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return each sample's loss. A scalar stands for the loss of every label that counts."""
        losses = self.values(outputs, targets).expand(len(outputs))
        shares = self.shares(targets)
        return losses if shares is None else losses * shares

    def shares(self, targets: Tensor) -> Tensor | None:
        # A sample's own loss may be any function of its positions, so only a whole sample is left out.
        is_counted = self.classifies and (self.reduces or targets.dim() == 1)
        return _label_shares(self, targets) if is_counted else None

    def values(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the function's result: each sample's loss (b,), or the scalar loss of several samples."""
        losses = self._call(outputs, targets.squeeze(1) if self.flat_targets else targets)
        # In a batch of one, squeeze() removes the batch's dimension too.
        if losses.shape == (len(outputs), 1) or (len(outputs) == 1 and not losses.dim()):
            losses = losses.reshape(len(outputs))
        elif losses.numel() == 1 and len(outputs) > 1:
            losses = losses.reshape(())
        elif losses.shape != outputs.shape[:1]:
            raise ModelError(
                f"the loss function returned shape {tuple(losses.shape)} for a batch of {outputs.shape[0]}: "
                "return the batch's loss as a scalar, or one loss per sample"
            )
        if self.shares(targets[:0]) is not None:  # torch's mean over no labels is 0/0.
            losses = losses.where((self.masked(targets) != IGNORED).any(), 0.0)
        return losses

    def _call(self, outputs: Tensor, targets: Tensor) -> Tensor:
        function = self.function
        if outputs.dtype == torch.float64 and targets.is_floating_point():
            targets = targets.double()
        if isinstance(function, _Loss):
            if any(buffer.device != outputs.device for buffer in function.buffers(recurse=False)):
                function.to(outputs.device)  # The run chooses the device of class weights.
            if self.ignored != IGNORED and hasattr(function, "ignore_index"):
                targets = targets.masked_fill(targets == self.ignored, cast(int, function.ignore_index))
        try:
            losses: object = function(outputs, targets)
        except RuntimeError as error:
            if not lacks_gradients(error):
                raise
            raise ModelError(
                f"the loss function {GRADIENT_ADVICE} To differentiate by the model's inputs, compute the "
                "loss in forward(x, labels) instead."
            ) from error
        except IndexError as error:
            raise ModelError(
                f"the loss function failed (IndexError: {error}). If a label marks positions that do not "
                "count, name it in training.ignore_label. A function of your own must also ignore it."
            ) from error
        except (AttributeError, TypeError) as error:
            reason = str(error).partition("\n")[0]
            raise ModelError(
                f"the loss function failed ({type(error).__name__}: {reason}). It gets (outputs, targets), "
                "in evaluation too, so forward must set any attribute that it reads in both modes."
            ) from error
        if not isinstance(losses, Tensor):
            raise ModelError(f"the loss function returned a {type(losses).__name__}; expected a tensor")
        return losses


LOSSES: Final[dict[str, Loss]] = {
    "cross_entropy": CrossEntropy(),
    "hinge": Hinge(),
    "mse": MeanSquaredError(),
    "bce": BinaryCrossEntropy(),
}
"""Losses by the names that a configuration uses."""

CLASSES_FIRST: Final = ClassesFirstCrossEntropy()
"""The loss ``cross_entropy`` for logits (b, C, ...)."""

ONE_CLASS: Final = ("cross_entropy", "hinge")
"""The names of the losses for single-label classification."""
