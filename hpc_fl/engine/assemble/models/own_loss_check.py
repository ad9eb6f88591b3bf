"""Warn if a split model's own loss, which looked like a mean on a few samples, is none on real batches."""

import warnings
from collections.abc import Sequence
from dataclasses import replace
from math import isfinite, isqrt
from typing import Final

import torch

from hpc_fl.core.flat import FlatModel
from hpc_fl.data.batch import Batch
from hpc_fl.parallel import Split
from hpc_fl.parallel.loss_check import compared_together
from hpc_fl.training.objectives.objective import OwnLoss, loss_shares, mean_loss

_FIRST_STEPS: Final = 16
_TOLERANCE: Final = 2e-5
_GPU_TOLERANCE: Final = 2.0**-10
"""GPUs convolve float32 tensors with this precision by default."""
_NO_MEAN: Final = (
    "the model's own loss is not a plain mean over samples or labels, so the gradient of the micro-batches "
    "differs from that of the whole batch. Set parallel.microbatches to 1 for the exact gradient."
)


class OwnLossCheck:
    """Compares the model's loss of a training batch with the weighted losses of the micro-batches.

    That costs two forward passes, so after the first steps only those whose number is a square are checked.
    """

    def __init__(self, model: FlatModel, stages: Split, loss: OwnLoss) -> None:
        self._model, self._stages, self._loss, self._steps = model, stages, loss, 0
        dtypes = {one.dtype for one in model.module.parameters() if one.is_floating_point()}
        epsilon = max(torch.finfo(one).eps for one in (*dtypes, model.autocast or torch.float32))
        self._tolerance = max(_TOLERANCE if model.device.type == "cpu" else _GPU_TOLERANCE, 2 * epsilon)

    @torch.no_grad()
    def __call__(self, batch: Batch, parts: Sequence[Batch]) -> None:
        """Count a step, and check its batch if that is due. Every rank of the party must call this."""
        self._steps += 1
        if self._steps > _FIRST_STEPS and isqrt(self._steps) ** 2 != self._steps:
            return
        largest = torch.tensor([max(cost.kept + cost.given for cost in self._stages.plan.costs)])
        parts = parts[: compared_together(int(self._stages.together(largest)) // self._stages.ranks)]
        joint = replace(batch, size=batch.rows).narrow(0, sum(part.rows for part in parts))
        shares = loss_shares(self._model.call, self._loss, parts)
        if not (counted := [(part, share) for part, share in zip(parts, shares, strict=True) if share]):
            return
        whole, again, *each = self._losses([joint, counted[0][0], *(part for part, _ in counted)])
        terms = [share * value for (_, share), value in zip(counted, each, strict=True)]
        allowed = self._tolerance * max(0.1, sum(map(abs, terms)))  # A loss near zero is mostly rounding.
        is_random = abs(again - each[0]) > allowed / 100
        if isfinite(whole) and not is_random and not abs(sum(terms) - whole) <= allowed:
            warnings.warn(_NO_MEAN, stacklevel=2)

    def _losses(self, batches: Sequence[Batch]) -> list[float]:
        """Return the losses without dropout and batch statistics, and leave the generators unchanged."""
        model, call = self._model, self._model.call
        modes = {layer: layer.training for layer in model.module.modules()}
        gpus = [device for device in model.devices if device.type == "cuda"]
        try:
            for layer in modes:  # eval() may be overridden, as to merge adapters into the weights.
                layer.training = False
            with torch.random.fork_rng(devices=gpus), call.scoring(model.module):
                return [
                    float(mean_loss(call, self._loss, model.run(one.inputs, one.targets), one.targets))
                    for one in (batch.map(torch.clone) for batch in batches)
                ]
        finally:
            for layer, training in modes.items():
                layer.training = training
