"""Compare the weighted losses of micro-batches with the loss of their real outputs taken together."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

_JOINT_BYTES: Final = 1 << 26
"""Bounds the outputs that are compared together, and so the check's memory.

Two micro-batches are joined even if they are larger.
"""
_TOLERANCE: Final = 3e-5
_NOISE_MARGIN: Final = 4
_NOT_LINEAR: Final = 0.01
"""More than the effect of a doubling on gradients that underflow."""
_OTHER_SCALE: Final = 0.7
"""A backward pass from this value instead of 1 differs only in its rounding errors."""


class Scored(NamedTuple):
    """A micro-batch's outputs, whose ``.grad`` come from its weighted ``loss``, and its targets."""

    outputs: Any
    targets: Any
    loss: Tensor


def compared_together(nbytes: int) -> int:
    """Return how many micro-batches of ``nbytes`` each a check may join, since a large batch may not fit."""
    return max(2, _JOINT_BYTES // max(1, nbytes))


def joined(parts: Sequence[Any], dims: Sequence[int | None]) -> Any:
    """Return a detached concatenation of pytrees. A leaf without a batch dimension is the first part's."""
    columns = zip(*map(pytree.tree_leaves, parts), strict=True)
    leaves = [
        column[0] if dim is None else torch.cat(column, dim)
        for column, dim in zip(columns, dims, strict=True)
    ]
    whole = pytree.tree_unflatten(leaves, pytree.tree_structure(parts[0]))
    return pytree.tree_map_only(Tensor, Tensor.detach, whole)


def adds_up(
    loss: Callable[[Any, Any], Tensor],
    parts: Sequence[Scored],
    output_dims: Sequence[int | None],
    target_dims: Sequence[int],
) -> bool:
    """Return whether the parts have the value and the gradient of their joint ``loss``, within rounding."""
    # A column has one leaf of the outputs from every part. For each differentiable leaf, make the joined
    # tensor an input of the joint loss, and join the gradients that the parts got.
    columns = list(zip(*(pytree.tree_leaves(part.outputs) for part in parts), strict=True))
    leaves, spec = pytree.tree_flatten(joined([part.outputs for part in parts], output_dims))
    inputs: dict[int, Tensor] = {}  # A module may return one tensor twice.
    part_grads = []
    for place, (column, dim) in enumerate(zip(columns, output_dims, strict=True)):
        if not isinstance(first := column[0], Tensor) or not first.requires_grad:
            continue
        if id(first) not in inputs:
            inputs[id(first)] = leaves[place].requires_grad_()
            grads = [torch.zeros_like(output) if output.grad is None else output.grad for output in column]
            part_grads.append(torch.stack(grads).sum(0) if dim is None else torch.cat(grads, dim))
            if (
                dim is None
                and part_grads[-1].any()
                and not all(torch.equal(output, first) for output in column)
            ):
                return False  # Only the module could compute this value, such as its own loss, for the batch.
        leaves[place] = inputs[id(first)]

    # Compare the values.
    whole = loss(pytree.tree_unflatten(leaves, spec), joined([part.targets for part in parts], target_dims))
    if not whole.isfinite():
        return True  # The unsplit model has no result either.
    tolerance = max(_TOLERANCE, *(2 * torch.finfo(tensor.dtype).eps for tensor in (whole, *part_grads)))
    values = torch.stack([part.loss.to(whole).reshape(()) for part in parts]).double()
    # The terms of a loss near zero may cancel, so its rounding error is at least that of small terms.
    error = float((values.sum() - whole.detach()).abs() / values.abs().sum().clamp(min=0.1))
    if not inputs or not whole.requires_grad:
        return error <= tolerance

    def gradients(scale: float) -> Sequence[Tensor]:
        return torch.autograd.grad(
            whole * scale, [*inputs.values()], retain_graph=True, materialize_grads=True
        )

    # Compare the gradients.
    expected = gradients(1.0)
    error += _distance(part_grads, expected)
    # Gradients overflow under a large loss scale, for example.
    if error <= tolerance or not all(grad.isfinite().all() for grad in expected):
        return True
    # Doubling rounds nothing, so a difference shows a custom backward pass that is not linear.
    if _distance([grad / 2 for grad in gradients(2.0)], expected) > max(tolerance, _NOT_LINEAR):
        return False
    # The gradient of a saturated softmax, for example, is much less precise than its dtype.
    noise = _distance([grad / _OTHER_SCALE for grad in gradients(_OTHER_SCALE)], expected)
    return error <= tolerance + _NOISE_MARGIN * noise


def _distance(actual_tensors: Sequence[Tensor], expected_tensors: Sequence[Tensor]) -> float:
    """Return the sum of the tensors' relative errors, so that a large gradient does not hide a small one."""
    errors = (
        (actual - expected).float().norm()
        / expected.float().norm().clamp(min=torch.finfo(torch.float32).tiny)
        for actual, expected in zip(actual_tensors, expected_tensors, strict=True)
    )
    return float(sum(errors))
