"""Run a batch forward and backward through a pipeline, for each kind of batch and loss."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import logits_of
from hpc_fl.core.slots import cast_input
from hpc_fl.data.batch import Batch
from hpc_fl.parallel import Split
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.loop import Backward
from hpc_fl.training.objectives.losses import CustomLoss, Loss, batch_loss, batch_weight
from hpc_fl.training.objectives.objective import OwnLoss, loss_shares, mean_loss
from hpc_fl.training.pipeline.own_loss_check import OwnLossCheck


def pipeline_backward(model: FlatModel, stages: Split, work: LocalWork, *, batched: bool = False) -> Backward:
    """Return the function that runs a batch forward and backward through the pipeline stages.

    With ``batched``, it takes a list of batches instead of (x, y).
    """
    loss = work.loss
    is_divided = stages.plan.options.microbatches > 1
    # The leading arguments of each backward function. ``smallest`` is the fewest rows of a micro-batch.
    given = model, stages, loss, work.steps.smallest
    if is_divided and isinstance(loss, CustomLoss):
        return partial(_backward_custom_batches if batched else _backward_custom, *given)
    check = OwnLossCheck(model, stages, loss) if is_divided and isinstance(loss, OwnLoss) else None
    return partial(_backward_batches, *given, check) if batched else partial(_backward, *given)


def _microbatches(stages: Split, rows: int, smallest: int) -> int:
    return max(1, min(stages.plan.options.microbatches, rows // smallest))


def _backward_custom(
    model: FlatModel, stages: Split, loss: Loss, smallest: int, x: Tensor, y: Tensor
) -> Tensor:
    """Like :func:`_backward`, for a user's loss, in which a sample's weight may depend on the batch."""
    count = _microbatches(stages, len(y), smallest)
    sizes, calls = stages.plan.capture.divide((cast_input(model.module, x),), count)
    with model.casting():
        total = stages.backward_divided(
            calls, sizes, y, lambda outputs, targets: batch_loss(loss, logits_of(outputs).float(), targets)
        )
    return total if total.is_cpu else total.to(model.device)


def _backward_custom_batches(
    model: FlatModel, stages: Split, loss: Loss, smallest: int, batches: Sequence[Batch]
) -> Tensor:
    """Like :func:`_backward_custom`, for a batch of any form."""
    (batch,) = batches  # Several stages exclude training.accumulate.
    parts = batch.split(_microbatches(stages, batch.rows, smallest))
    calls = [model.arguments(part.inputs, part.targets) for part in parts]
    with model.casting():
        total = stages.backward_divided(
            calls, [part.rows for part in parts], batch.targets, partial(mean_loss, model.call, loss)
        )
    return total if total.is_cpu else total.to(model.device)


def _backward_batches(
    model: FlatModel,
    stages: Split,
    loss: Loss,
    smallest: int,
    check: OwnLossCheck | None,
    batches: Sequence[Batch],
) -> Tensor:
    """Like :func:`_backward`, for batches of any form and for a model's own loss."""
    parts = [part for batch in batches for part in batch.split(_microbatches(stages, batch.rows, smallest))]
    if check is not None and len(parts) > 1:
        check(batches[0], parts)
    shares = loss_shares(model.call, loss, parts) if check is None else check.shares(parts)
    counted = [(part, share) for part, share in zip(parts, shares, strict=True) if share]
    if not counted:
        return torch.zeros((), dtype=torch.float32, device=model.device)
    calls = [model.arguments(part.inputs, part.targets) for part, _ in counted]
    targets = [None if part.targets is None else part.targets.to(stages.loss_device) for part, _ in counted]
    with model.casting():
        total = stages.step(
            calls,
            lambda returned, number: (
                mean_loss(model.call, loss, returned, targets[number]) * counted[number][1]
            ),
        )
    return total if total.is_cpu else total.to(model.device)


def _backward(model: FlatModel, stages: Split, loss: Loss, smallest: int, x: Tensor, y: Tensor) -> Tensor:
    """Accumulate the gradients of a batch over its micro-batches, and return the loss of the whole batch."""
    count = _microbatches(stages, len(y), smallest)
    y = y.to(stages.loss_device)
    targets = torch.tensor_split(y, count)
    weight = batch_weight(loss, y)
    with model.casting():
        total = stages.accumulate(
            cast_input(model.module, x),
            count,
            lambda outputs, number: (
                loss.per_sample(logits_of(outputs).float(), targets[number]).sum() / weight
            ),
        )
    return total if total.is_cpu else total.to(model.device)  # a scalar on the host works with any device
