"""Weights the micro-batches of a split model's own loss, and warns if real batches show it is no mean."""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from inspect import signature
from math import isfinite, isqrt, nan
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm
from torch.overrides import TorchFunctionMode

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.data.batch import Batch
from hpc_fl.models.state.frozen_writes import FrozenWatch
from hpc_fl.parallel import Split
from hpc_fl.parallel.traced.loss_check import compared_together
from hpc_fl.parallel.traced.randomness import ConstantDraws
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
        self._model = model
        self._stages = stages
        self._loss = loss
        self._steps = 0
        dtypes = {param.dtype for param in model.module.parameters() if param.is_floating_point()}
        epsilon = max(torch.finfo(dtype).eps for dtype in (*dtypes, model.autocast or torch.float32))
        self._tolerance = max(_TOLERANCE if model.device.type == "cpu" else _GPU_TOLERANCE, 2 * epsilon)
        self._written_frozen: list[str] = []
        self._watch = FrozenWatch(model, self._written_frozen.extend)
        self._class_weights: Tensor | None = None

    def shares(self, parts: Sequence[Batch]) -> list[float]:
        """Return the factor of each micro-batch's loss in the loss of all of them."""
        call = self._model.call
        if not call.additive and self._class_weights is None:
            self._class_weights = own_class_weights(self._model, parts[0])
        if (weights := self._class_weights) is None:
            return loss_shares(call, self._loss, parts)
        # A weighted cross-entropy divides by the sum of its labels' weights. Ignored labels are out of range.
        labels = (call.predicted(part.host_targets()) for part in parts if part.targets is not None)
        sums = [float(weights[y[(y >= 0) & (y < len(weights))]].sum()) for y in labels]
        return [part_sum / (sum(sums) or 1) for part_sum in sums]

    @torch.no_grad()
    def __call__(self, batch: Batch, parts: Sequence[Batch]) -> None:
        """Count a step, and check its batch if that is due. Every rank of the party must call this."""
        self._steps += 1
        if self._steps > _FIRST_STEPS and isqrt(self._steps) ** 2 != self._steps:
            return

        # Compare only as many micro-batches as fit into memory together. The ranks average their largest
        # layer's bytes, so that all take the same number.
        largest = torch.tensor([max(cost.kept + cost.given for cost in self._stages.plan.costs)])
        parts = parts[: compared_together(int(self._stages.together(largest)) // self._stages.ranks)]
        joint = replace(batch, size=batch.rows).narrow(0, sum(part.rows for part in parts))
        counted = [(part, share) for part, share in zip(parts, self.shares(parts), strict=True) if share]
        if not counted:
            return

        # A term such as a router's balance may exist only in training mode. That mode tells nothing if it is
        # random, and must not advance an EMA teacher again.
        for training in (False,) if self._written_frozen else (True, False):
            # The first micro-batch runs twice, which shows whether the loss is random.
            batches = [joint, counted[0][0], *(part for part, _ in counted)]
            whole, again, *part_losses = self._losses(batches, training=training)
            terms = [share * value for (_, share), value in zip(counted, part_losses, strict=True)]
            allowed = self._tolerance * max(0.1, sum(map(abs, terms)))  # A loss near zero is mostly rounding.
            is_random = abs(again - part_losses[0]) > allowed / 100
            if isfinite(whole) and not is_random:
                if not abs(sum(terms) - whole) <= allowed:
                    warnings.warn(recorded(_NO_MEAN), stacklevel=1)
                return

    def _losses(self, batches: Sequence[Batch], *, training: bool) -> list[float]:
        model = self._model
        draws = ConstantDraws() if training and self._stages.ranks == 1 else nullcontext()  # type: ignore[no-untyped-call]
        # A pass that fails shows nothing. Only where other ranks wait for it must its error end the job.
        failures = suppress(Exception) if self._stages.ranks == 1 else nullcontext()
        with self._watch(self._steps), _probing(model, training=training), draws, failures:
            return [
                float(mean_loss(model.call, self._loss, model.run(copy.inputs, copy.targets), copy.targets))
                for copy in (batch.map(torch.clone) for batch in batches)
            ]
        return [nan] * len(batches)  # This is reached only after a suppressed error.


@torch.no_grad()
def own_class_weights(model: FlatModel, batch: Batch) -> Tensor | None:
    """Return the class weights (C,) of the model's one mean cross-entropy on the CPU, or None without any.

    A model that spans ranks has none, since only one of the ranks computes its loss.
    """
    if model.call.task != "cross_entropy" or model.share.ranks > 1:
        return None
    batch = batch.map(torch.clone)
    losses = _CrossEntropies()
    with _probing(model, training=False), losses:
        model.run(batch.inputs, batch.targets)
    given = losses.calls[0] if len(losses.calls) == 1 else {}
    if given.get("weight") is None or given["reduction"] != "mean":
        return None
    weights: Tensor = given["weight"].to("cpu", torch.float64)
    return weights.masked_fill(torch.arange(len(weights)) == given["ignore_index"], 0)


class _CrossEntropies(TorchFunctionMode):
    """Records the arguments of each cross-entropy by name."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[dict[str, Any]] = []

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func in (functional.cross_entropy, functional.nll_loss):
            given = signature(func).bind(*args, **(kwargs or {}))
            given.apply_defaults()
            self.calls.append(given.arguments)
        return func(*args, **(kwargs or {}))


@contextmanager
def _probing(model: FlatModel, *, training: bool) -> Iterator[None]:
    """Run the model without dropout layers and batch statistics, and restore its state and the generators."""
    layers = list(model.module.modules())
    # Remember each layer's attributes and buffer objects, and the values that training mode may change.
    tables: list[dict[str, Any]] = [table for layer in layers for table in (vars(layer), layer._buffers)]
    entries = [dict(table) for table in tables]
    buffers = {
        buffer: buffer.to("cpu", copy=True)
        for buffer in model.module.buffers()
        if training and not buffer.is_meta
    }
    gpus = [device for device in model.devices if device.type == "cuda"]
    try:
        for layer in layers:  # eval() may be overridden, as to merge adapters into the weights.
            is_torchs = isinstance(layer, _BatchNorm) or type(layer).__module__.startswith(nn.__name__)
            layer.training &= training and not is_torchs
        with torch.random.fork_rng(devices=gpus), model.call.scoring(model.module):
            yield
    finally:
        for table, before in zip(tables, entries, strict=True):
            table.update(before)
        for buffer, values in buffers.items():
            if not torch.equal(buffer.cpu(), values):
                buffer.copy_(values)
