"""Weight each micro-batch's loss so that the sum equals the batch's loss, for any sum or weighted mean.

A mean may be over samples, over labels that are not ignored, or weighted by class. Unless the loss is one
of :mod:`.standard_losses`, it is opaque, so its normalisation is probed in every step. Let one sample r have
the weight c, and a micro-batch m the weight d. The gradients of their joint loss are their separate
gradients, scaled by a and b::

    r alone  |####|                 m alone  |##########|       in a mean:  a = c / (c + d), b = d / (c + d)
             |##########|####|                                  in a sum:   a = b = 1
"""

import warnings
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.parallel.standard_losses import Intercept, denominator_of, share_of_mean

Loss = Callable[[Any, Any], Tensor]
"""A function from outputs and targets to a scalar."""
_ROUNDING: Final = 1e-5
"""The relative tolerance for float32 gradients."""
_NO_MEAN: Final = (
    "the loss's normalisation cannot be inferred from the module's outputs, so each micro-batch is weighted "
    "by its number of samples; use microbatches=1 for the loss of whole batches"
)


class _LossProbe:
    """Probes the loss function with one micro-batch's outputs, whose samples may be repeated."""

    def __init__(self, loss: Loss, outputs: Any, samples: int, dims: Sequence[int | None]) -> None:
        self._loss, self._samples, self._dims = loss, samples, dims
        self._leaves, self._spec = pytree.tree_flatten(outputs)

    def output_gradients(self, samples: Sequence[int], targets: Any) -> Tensor:
        """Return the gradient of the loss with respect to the outputs of ``samples``, one row per sample."""
        indices = [sample % self._samples for sample in samples]
        leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in self._leaves]
        inputs = []
        for number, dim in enumerate(self._dims):
            if dim is not None:
                rows = _rows(leaves[number], dim, self._samples, indices)
                leaves[number] = rows
                if rows.is_floating_point():
                    leaves[number] = rows.to(torch.promote_types(rows.dtype, torch.float32)).requires_grad_()
                    inputs.append((leaves[number], dim))
        loss = self._loss(pytree.tree_unflatten(leaves, self._spec), targets)
        tensors, dims = zip(*inputs, strict=True)
        gradients = torch.autograd.grad(loss, tensors, allow_unused=True, materialize_grads=True)
        by_sample = (one.movedim(dim, 0) for one, dim in zip(gradients, dims, strict=True))
        return torch.cat([one.reshape(len(indices), -1) for one in by_sample], 1)


class BatchLoss:
    """A batch's loss as a weighted sum of the losses of its micro-batches.

    Args:
        loss: The loss function, a sum or a weighted mean.
        targets: The targets of each micro-batch.
        sizes: The number of samples in each micro-batch.
        output_dims: The batch dimension of each leaf of the outputs, or None if it has none.
        target_dims: The batch dimension of each leaf of the targets.
    """

    def __init__(
        self,
        loss: Loss,
        targets: Sequence[Any],
        sizes: Sequence[int],
        output_dims: Sequence[int | None],
        target_dims: Sequence[int],
    ) -> None:
        self._loss, self._targets, self._sizes = loss, targets, sizes
        self._output_dims, self._target_dims = output_dims, target_dims
        self._weights: list[float] = []
        self._total: Tensor | None = None
        """The weight of the whole batch's labels, on the device, for a standard mean over those."""

    def __call__(self, outputs: Any, number: int) -> Tensor:
        """Return the weighted loss of micro-batch ``number``."""
        if not self._weights and self._total is None:
            self._weigh(outputs, self._sizes[number])
        if self._total is not None:
            with Intercept(partial(share_of_mean, total=self._total)):
                return self._loss(outputs, self._targets[number])
        if share := self._weights[number]:
            return self._loss(outputs, self._targets[number]) * share
        return torch.zeros((), requires_grad=True)  # all labels are ignored: a mean would be 0 / 0

    def _weigh(self, outputs: Any, samples: int) -> None:
        """Set the weights or the total, given the ``outputs`` of one micro-batch with so many samples."""
        counts = self._standard_counts(outputs, samples)
        if counts and all(one is None for one in counts):
            self._weights = [1.0] * len(counts)
        elif counts and all(isinstance(one, Tensor) for one in counts):
            self._total = torch.stack(counts).sum()
        elif counts and all(isinstance(one, int) for one in counts) and any(counts):
            self._weights = [count / sum(counts) for count in counts]
        else:
            self._weights = self._find_weights(outputs, samples)

    def _standard_counts(self, outputs: Any, samples: int) -> list[Any]:
        """Return what each micro-batch's loss divides by, or nothing if the loss is not a standard one."""
        leaves, spec = pytree.tree_flatten(outputs)
        counts = []
        for targets, size in zip(self._targets, self._sizes, strict=True):
            # Only the shapes of the outputs matter, so those of one micro-batch stand in for the others.
            like = [
                leaf if dim is None or size == samples else _resized(leaf, dim, samples, size)
                for leaf, dim in zip(leaves, self._output_dims, strict=True)
            ]
            try:
                found = denominator_of(partial(self._loss, pytree.tree_unflatten(like, spec), targets))
            except Exception:  # an invalid batch is reported when its real loss is computed
                found = None
            if found is None:
                return []
            counts.append(found.value)
        return counts

    def _find_weights(self, outputs: Any, samples: int) -> list[float]:
        """Return each micro-batch's weight, probed with one micro-batch's ``outputs``, or else by size."""
        by_size = [size / sum(self._sizes) for size in self._sizes]
        try:
            found = self._probe_weights(_LossProbe(self._loss, outputs, samples, self._output_dims))
        except Exception:  # an invalid batch is reported when its real loss is computed
            found = None
        if found is None:
            warnings.warn(_NO_MEAN, stacklevel=2)
        if not found or all(abs(a - b) <= _ROUNDING * b for a, b in zip(found, by_size, strict=True)):
            return by_size
        return found

    def _probe_weights(self, outputs: _LossProbe) -> list[float] | None:
        """Return the weights; [] if no sample has a gradient, None if the loss is not a sum or a mean."""
        for targets, size in zip(self._targets, self._sizes, strict=True):
            norms = outputs.output_gradients(range(size), targets).norm(dim=1)
            if norms.isfinite().all() and norms.any():
                break
        else:
            return []
        r = int(norms.argmax())
        dims = pytree.tree_unflatten(self._target_dims, pytree.tree_structure(targets))
        reference_target = pytree.tree_map(lambda leaf, dim: _rows(leaf, dim, size, [r]), targets, dims)
        reference_gradient, counts, sums = (
            outputs.output_gradients([r], reference_target),
            list[float](),
            set[int](),
        )
        for targets, size in zip(self._targets, self._sizes, strict=True):
            both = pytree.tree_map(lambda dim, *parts: torch.cat(parts, dim), dims, reference_target, targets)
            joint = outputs.output_gradients([r, *range(size)], both)
            a, b = (
                _factor(joint[:1], reference_gradient),
                _factor(joint[1:], outputs.output_gradients(range(size), targets)),
            )
            if not a or b is None:
                return None
            counts.append(b / a if b else round(1 / a - 1, 5))  # no gradient, but perhaps a loss
            sums |= {round(a + b)} if b else set()
        if sums == {2}:
            return [1.0] * len(counts)
        return [count / sum(counts) for count in counts] if sums == {1} else None


def _factor(part: Tensor, whole: Tensor) -> float | None:
    """Return the scalar f for which ``part`` is about f * ``whole``, or None if there is none."""
    if not part.any():
        return 0.0
    factor = float((part * whole).sum() / whole.square().sum())
    return factor if (part - factor * whole).norm() <= 1e-3 * part.norm() else None


def _resized(leaf: Tensor, dim: int, samples: int, size: int) -> Tensor:
    """Return rows of ``leaf`` for ``size`` samples, repeated if it has too few."""
    leaf = leaf.detach()
    repeated = leaf if size <= samples else torch.cat([leaf] * -(-size // samples), dim)
    return repeated.narrow(dim, 0, leaf.shape[dim] // samples * size).contiguous()


def _rows(leaf: Tensor, dim: int, samples: int, places: Sequence[int]) -> Tensor:
    """Return the rows of the samples at ``places``; a sample may have several rows, as with tokens."""
    by_sample: Tensor = leaf.unflatten(dim, (samples, -1))  # type: ignore[no-untyped-call]
    return by_sample.index_select(dim, torch.tensor(places, device=leaf.device)).flatten(dim, dim + 1)
