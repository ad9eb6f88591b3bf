"""Weight each micro-batch's loss so that the sum equals the batch's loss, for any sum or weighted mean.

A mean may be over samples, over labels that are not ignored, or weighted by class. Unless the loss is one
of :mod:`.standard_losses`, it is opaque, so its normalisation is probed in every step. Let one sample r have
the weight c, and a micro-batch m the weight d. The gradients of their joint loss are their separate
gradients, scaled by a and b::

    r alone  |####|                 m alone  |##########|       in a mean:  a = c / (c + d), b = d / (c + d)
             |##########|####|                                  in a sum:   a = b = 1

The probe has only the first micro-batch's outputs, so :mod:`.loss_check` then checks its weights on all.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.models.compiled import EAGER
from hpc_fl.parallel.traced.loss_check import Scored, adds_up, compared_together, joined
from hpc_fl.parallel.traced.loss_trace import LossTrace, placeholder
from hpc_fl.parallel.traced.samples import divide
from hpc_fl.parallel.traced.standard_losses import StandardLoss, Term, TermShares

Loss = Callable[[Any, Any], Tensor]
"""A function from outputs and targets to a scalar."""
_ROUNDING: Final = 1e-5
"""The relative tolerance for float32 gradients."""
_PROBE_SCALES: Final = (0.125, 1.0)
"""Shrunk outputs are tried first, because the gradients of well-fitted ones vanish in rounding errors."""


class _LossProbe:
    """Probes the loss function with one micro-batch's outputs, whose samples may be repeated."""

    def __init__(
        self, loss: Loss, outputs: Any, samples: int, dims: Sequence[int | None], scale: float
    ) -> None:
        self._loss = loss
        self._samples = samples
        self._dims = dims
        self._scale = scale
        self._leaves, self._spec = pytree.tree_flatten(outputs)

    def output_gradients(self, samples: Sequence[int], targets: Any) -> Tensor:
        """Return the gradient of the loss with respect to the outputs of ``samples``, one row per sample."""
        indices = [sample % self._samples for sample in samples]
        leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in self._leaves]
        # The outputs with respect to which the loss is differentiated, each with its batch dimension.
        inputs = []
        for number, dim in enumerate(self._dims):
            if dim is not None:
                rows = _rows(leaves[number], dim, self._samples, indices)
                leaves[number] = rows
                if rows.is_floating_point():
                    rows = rows.to(torch.promote_types(rows.dtype, torch.float32))
                    scale = self._scale if self._leaves[number].requires_grad else 1.0
                    leaves[number] = rows.mul_(scale).requires_grad_()
                    inputs.append((leaves[number], dim))

        loss = self._loss(pytree.tree_unflatten(leaves, self._spec), _copy(targets))
        tensors, dims = zip(*inputs, strict=True)
        gradients = torch.autograd.grad(loss, tensors, allow_unused=True, materialize_grads=True)
        by_sample = (grad.movedim(dim, 0) for grad, dim in zip(gradients, dims, strict=True))
        return torch.cat([grad.reshape(len(indices), -1) for grad in by_sample], 1)


class BatchLoss:
    """A batch's loss as a weighted sum of the losses of its micro-batches.

    Args:
        loss: The loss function.
        targets: The targets of the batch.
        sizes: The number of samples in each micro-batch.
        output_dims: The batch dimension of each leaf of the outputs, or None if it has none.
        target_dims: The batch dimension of each leaf of the targets.
    """

    def __init__(
        self,
        loss: Loss,
        targets: Any,
        sizes: Sequence[int],
        output_dims: Sequence[int | None],
        target_dims: Sequence[int],
    ) -> None:
        self._loss = loss
        self._all_targets = targets
        self._sizes = sizes
        self._targets = divide(targets, target_dims, sizes)
        self._output_dims = output_dims
        self._target_dims = target_dims
        self._terms: list[Term] = []
        self._sample_shapes: list[list[float]] = []
        self._weights: list[float] = []
        self._unchecked: dict[int, Scored] = {}
        self._exact = True

    def __call__(self, outputs: Any, number: int) -> Tensor:
        """Return the weighted loss of micro-batch ``number``, to be differentiated before the next call."""
        size = self._sizes[number]
        targets = self._targets[number]
        leaves = pytree.tree_leaves(outputs)
        if not self._weights and not self._terms:
            with EAGER:  # A compiled loss would be compiled again for each extra call.
                self._weigh(outputs, size)

        # A standard loss is scaled term by term while it runs.
        if self._terms:
            shares = TermShares(self._terms, size / sum(self._sizes))
            with shares:
                loss = self._loss(outputs, targets)
            # The number of the outputs' rows may depend on the data, as after x[mask].
            self._exact &= shares.as_traced and self._shapes(outputs, size) == self._sample_shapes
            return loss

        # Any other loss is scaled as a whole. Its outputs are kept for a check, a bounded number at a time.
        output_bytes = sum(leaf.nbytes for leaf in leaves if isinstance(leaf, Tensor))
        if len(self._unchecked) >= compared_together(output_bytes):
            self.check()
        kept = pytree.tree_map(lambda leaf: leaf, outputs)  # The function may pop a dictionary's entries.
        if share := self._weights[number]:
            loss = self._loss(outputs, _copy(targets)) * share
        else:  # All labels are ignored, so a mean would be 0 / 0.
            loss = torch.zeros((), dtype=torch.float32, requires_grad=True)
        self._unchecked[number] = Scored(kept, targets, loss.detach())
        return loss

    def check(self) -> bool:
        """Return whether the micro-batches so far got the whole batch's gradient, and free their outputs."""
        parts = self._unchecked
        self._unchecked = {}
        if self._exact and len(parts) > 1:
            is_sum = set(self._weights) == {1.0}
            # A mean over some of the micro-batches counts with the sum of their weights.
            share = 1.0 if is_sum else sum(self._weights[number] for number in parts)
            try:
                with EAGER:
                    self._exact = adds_up(
                        lambda outputs, targets: self._loss(outputs, targets) * share,
                        list(parts.values()),
                        self._output_dims,
                        self._target_dims,
                    )
            except Exception:  # The function takes only micro-batches, so nothing shows that they add up.
                self._exact = False
        return self._exact

    def _weigh(self, outputs: Any, samples: int) -> None:
        """Set the terms or the weights, given the ``outputs`` of one micro-batch with so many samples."""
        pairs = zip(pytree.tree_leaves(outputs), self._output_dims, strict=True)
        # A torch.fx trace takes every output for a batch.
        self._output_dims = [dim if isinstance(leaf, Tensor) and leaf.dim() else None for leaf, dim in pairs]
        self._sample_shapes = self._shapes(outputs, samples)
        with suppress(Exception):  # An invalid batch is reported when its real loss is computed.
            self._terms = self._standard_terms(outputs)
        if not self._terms:
            self._weights = self._find_weights(outputs, samples)

    def _tensor_dims(self, outputs: Any) -> list[tuple[Tensor, int | None]]:
        pairs = zip(pytree.tree_leaves(outputs), self._output_dims, strict=True)
        return [(leaf, dim) for leaf, dim in pairs if isinstance(leaf, Tensor)]

    def _shapes(self, outputs: Any, samples: int) -> list[list[float]]:
        """Return the shape that each tensor of the outputs has for one of its ``samples``."""
        return [
            [size / samples if place == dim else size for place, size in enumerate(leaf.shape)]
            for leaf, dim in self._tensor_dims(outputs)
        ]

    def _standard_terms(self, outputs: Any) -> list[Term]:
        """Return the terms of a standard loss, and raise UnprovenError for any other."""
        dims = [dim for _, dim in self._tensor_dims(outputs)]
        total = sum(self._sizes)

        def trace(targets: Any, samples: int) -> LossTrace:
            shapes = (
                [round(size * samples if place == dim else size) for place, size in enumerate(shape)]
                for shape, dim in zip(self._sample_shapes, dims, strict=True)
            )
            like = pytree.tree_map_only(Tensor, lambda leaf: placeholder(leaf, next(shapes)), outputs)
            return LossTrace(self._loss, like, targets)

        proof = StandardLoss(trace(self._all_targets, total), [*dims, *self._target_dims], total)
        # One micro-batch of each size suffices.
        for size, targets in dict(zip(self._sizes, self._targets, strict=True)).items():
            proof.require_equal(trace(targets, size), size)
        return proof.terms

    def _find_weights(self, outputs: Any, samples: int) -> list[float]:
        """Return each micro-batch's weight, probed with one micro-batch's ``outputs``, or else by size."""
        by_size = [size / sum(self._sizes) for size in self._sizes]
        for scale in _PROBE_SCALES:
            with suppress(Exception):  # The check warns if the sizes are not the weights.
                if weights := self._probe_weights(
                    _LossProbe(self._loss, outputs, samples, self._output_dims, scale)
                ):
                    # The sizes are exact, so prefer them if the probed weights differ only by rounding.
                    is_even = all(
                        abs(weight - share) <= _ROUNDING * share
                        for weight, share in zip(weights, by_size, strict=True)
                    )
                    return by_size if is_even else weights
        return by_size

    def _probe_weights(self, outputs: _LossProbe) -> list[float] | None:
        """Return the weights, or None if no sample has a gradient or the loss is not a sum or a mean."""
        # Find a micro-batch with a usable gradient. Its targets, size and norms are used after the loop.
        for targets, size in zip(self._targets, self._sizes, strict=True):
            norms = outputs.output_gradients(range(size), targets).norm(dim=1)
            if norms.isfinite().all() and norms.any():
                break
        else:
            return None

        # r, a and b are those of the module's docstring. r is the sample with the largest gradient.
        r = [int(norms.argmax())] * 2  # Twice, because squeeze() would remove the dimension of one sample.
        dims = pytree.tree_unflatten(self._target_dims, pytree.tree_structure(targets))
        reference_target = pytree.tree_map(lambda leaf, dim: _rows(leaf, dim, size, r), targets, dims)
        reference_gradient = outputs.output_gradients(r, reference_target)

        counts = list[float]()
        sums = set[int]()
        for targets, size in zip(self._targets, self._sizes, strict=True):
            joined_targets = joined([reference_target, targets], self._target_dims)
            joint = outputs.output_gradients([*r, *range(size)], joined_targets)
            a = _factor(joint[:2], reference_gradient)
            b = _factor(joint[2:], outputs.output_gradients(range(size), targets))
            if not a or b is None:
                return None
            # In a mean, the micro-batch's weight relative to r is d / c = b / a. A micro-batch without a
            # gradient has b = 0 but may still count in the mean, so then d / c = 1 / a - 1 is used.
            counts.append(b / a if b else round(1 / a - 1, 5))
            if b:
                sums |= {round(a + b)}

        # a + b is 2 in a sum, and 1 in a mean.
        if sums == {2}:
            return [1.0] * len(counts)
        return [count / sum(counts) for count in counts] if sums == {1} else None


def _factor(part: Tensor, whole: Tensor) -> float | None:
    """Return the scalar f for which ``part`` is about f * ``whole``, or None if there is none."""
    if not part.any():
        return 0.0
    factor = float((part * whole).sum() / whole.square().sum())
    return factor if (part - factor * whole).norm() <= 1e-3 * part.norm() else None


def _copy(targets: Any) -> Any:
    """Return targets that a loss function may change in place."""
    return pytree.tree_map_only(Tensor, torch.clone, targets)


def _rows(leaf: Tensor, dim: int, samples: int, places: Sequence[int]) -> Tensor:
    """Return the rows of the samples at ``places``; a sample may have several rows, as with tokens."""
    by_sample: Tensor = leaf.unflatten(dim, (samples, -1))  # type: ignore[no-untyped-call]
    return by_sample.index_select(dim, torch.tensor(places, device=leaf.device)).flatten(dim, dim + 1)
