"""Gradual pruning, which sets more and more of the least important weights to zero and keeps them there.

Zhu, Gupta: To Prune, or Not to Prune, 2017. Frankle, Carbin: The Lottery Ticket Hypothesis, ICLR 2019.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel, Segment
from hpc_fl.core.multidevice import MultiDeviceTensor, concatenate
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rounds.registry import StateRegistry
from hpc_fl.errors import ModelError
from hpc_fl.training.context import Round
from hpc_fl.training.executor import StepHook


def _mask_of_largest(scores: Tensor, count: int) -> Tensor:
    """Return a uint8 mask that selects exactly the ``count`` largest scores."""
    if not isinstance(scores, MultiDeviceTensor):
        return torch.zeros_like(scores, dtype=torch.uint8).index_fill_(0, scores.topk(count).indices, 1)
    # topk would gather most of the model on one device. A threshold does not; ties go to the lower index.
    threshold = scores.kthvalue(len(scores) - count + 1).values
    above = scores > threshold
    tied = scores == threshold
    return (above | (tied & (tied.cumsum(0) <= count - above.count_nonzero()))).to(torch.uint8)


@dataclass(frozen=True)
class _MaskHook(StepHook):
    """Keeps pruned weights and their gradients at zero during local steps. See :class:`Pruning`."""

    mask: Tensor
    stale_starts: bool

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        grads.mul_(self._kept(received))

    def project(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        params.mul_(self._kept(received))

    def _kept(self, received: Tensor) -> Tensor:
        """Return the mask to apply. A stale start also keeps the weights that are not zero in it."""
        return (received != 0) | (self.mask > 0) if self.stale_starts else self.mask


@dataclass(eq=False, kw_only=True)
class Pruning(Callback):
    """Prunes the global model after each round, and makes the parties train only the remaining weights.

    After round t, the fraction ``keep + (1 - keep) * (1 - t / rounds)^3`` of the weights remains: those with
    the largest magnitude in the whole model. Weights are the shared parameters with at least two dimensions,
    so biases and normalisation layers are not pruned.

    Attributes:
        model: The model, which gives the layout of the weights.
        keep: The fraction of the weights that remains in the end.
        rounds: The number of rounds until then.
        structured: Whether to prune whole rows (units or channels) by their root mean square. Every layer
            then loses the same fraction, except the last one, whose rows are the outputs.
        initial: The values (trainable,) to which the remaining weights are rewound after ``rounds`` rounds.
        stale_starts: Whether parties may start from an earlier version of the global model. Such a party also
            trains the weights that had not been pruned in that version.
        mask: 1 for each remaining parameter and 0 for each pruned one.

    Raises:
        ModelError: If the model has no weights to prune.
    """

    model: FlatModel
    keep: float
    rounds: int
    structured: bool = False
    initial: Tensor | None = None
    stale_starts: bool = False
    mask: Tensor = field(init=False)

    def __post_init__(self) -> None:
        self.mask = torch.ones_like(self.model.params, dtype=torch.uint8)
        self._rewound = torch.zeros((), dtype=torch.uint8)
        self._weights = [segment for segment in self.model.shared_segments if len(segment.shape) > 1]
        self._prunable = self._weights[:-1] if self.structured else self._weights
        if not self._prunable:
            raise ModelError("training.prune: the model has no weights that could be pruned. Remove the key.")

    def register_state(self, registry: StateRegistry) -> None:
        registry.add_tensor("mask", lambda: self.mask)
        registry.add_tensor("rewound", lambda: self._rewound)

    def step_hook(self) -> StepHook:
        mask = self.mask[: self.model.shared]
        # A background thread may still use the hook when the mask changes.
        return _MaskHook(mask.clone() if self.stale_starts else mask, self.stale_starts)

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        progress = min(1.0, (round_.number + 1) / self.rounds)
        fraction = self.keep + (1 - self.keep) * (1 - progress) ** 3
        groups = [[segment] for segment in self._prunable] if self.structured else [self._prunable]
        for group in groups:
            self._shrink(params, group, fraction)

        trainable = params[: self.model.trainable]
        if self.initial is not None and progress == 1.0 and not self._rewound:
            trainable.copy_(self.initial)
            self._rewound.fill_(1)
        trainable.mul_(self.mask)

    def _shrink(self, params: Tensor, segments: Sequence[Segment], fraction: float) -> None:
        """Mask all but the largest ``fraction`` of the weights of ``segments``, or of their rows."""
        scores = [self._importance(segment, segment.of(params)) for segment in segments]
        joined = concatenate(scores)
        lengths = [len(score) for score in scores]
        wanted = max(1, round(fraction * len(joined)))
        if int((joined >= 0).sum()) <= wanted:  # No more than that many are left.
            return
        chosen = _mask_of_largest(joined, wanted)
        for segment, part in zip(segments, torch.split(chosen, lengths), strict=True):
            # A mask of rows gets the shape (rows, 1, ...), which broadcasts over each row.
            shape = (-1, *[1] * (len(segment.shape) - 1)) if self.structured else segment.shape
            segment.of(self.mask).mul_(part.view(shape))

    def _importance(self, segment: Segment, values: Tensor) -> Tensor:
        """Return the magnitude of each weight or row, and -1 for those that are already pruned."""
        mask = segment.of(self.mask)
        alive = mask.flatten()
        scores = values.abs().flatten()
        if self.structured:
            alive = mask.flatten(1).amax(1)
            scores = values.flatten(1).square().mean(1).sqrt()
        return scores.where(alive > 0, -1.0)

    def metrics(self) -> Mapping[str, Any]:
        total = sum(segment.stop - segment.start for segment in self._weights)
        return {"weights_left": sum(float(segment.of(self.mask).sum()) for segment in self._weights) / total}
