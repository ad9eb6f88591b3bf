"""Deferred BatchNorm: running statistics are updated once per batch instead of once per micro-batch.

Each micro-batch is normalised with its own mean and variance. The running statistics are updated with the
mean and variance of the whole batch.

Kim et al.: torchgpipe: On-the-fly Pipeline Parallelism for Training Giant Models, 2020.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

RunningStatistics = tuple[Tensor, Tensor, float]
"""The running mean and variance of a layer, and its momentum."""
BatchMoments = tuple[int, Tensor, Tensor]
"""A micro-batch's number of values per channel, and their mean and variance."""


class DeferredBatchNormStatistics:
    """Collects the BatchNorm statistics of one stage over one step; ``buffers`` are the stage's tensors."""

    def __init__(self, buffers: Sequence[Tensor]) -> None:
        self._buffers = frozenset(map(id, buffers))
        self._layers: dict[int, tuple[RunningStatistics, list[BatchMoments]]] = {}
        self._counted: set[int] = set()

    def record(self, number: int, running: RunningStatistics, moments: BatchMoments) -> None:
        """Record one micro-batch's statistics for the BatchNorm operation with index ``number``."""
        self._layers.setdefault(number, (running, []))[1].append(moments)

    def may_increment(self, number: int, buffer: Tensor) -> bool:
        """Return whether operation ``number`` may add to ``buffer``; integer counters advance once a step."""
        if id(buffer) not in self._buffers or buffer.is_floating_point():
            return True
        already_counted = number in self._counted
        self._counted.add(number)
        return not already_counted

    @torch.no_grad()
    def apply(self) -> None:
        """Update the running means and variances as one pass over the whole batch would."""
        for (running_mean, running_variance, momentum), moments in self._layers.values():
            total = sum(count for count, _, _ in moments)
            mean = torch.stack([m.double() * (count / total) for count, m, _ in moments]).sum(0)
            # The batch's variance is the variance within the micro-batches plus that of their means.
            squares = [(v.double() + (m - mean).square()) * (count / total) for count, m, v in moments]
            # The running variance is unbiased, hence the factor n / (n - 1).
            variance = torch.stack(squares).sum(0) * (total / max(1, total - 1))
            running_mean.lerp_(mean.to(running_mean), momentum)
            running_variance.lerp_(variance.to(running_variance), momentum)


def batch_norm(
    context: Any,
    number: int,
    x: Tensor,
    weight: Tensor | None,
    bias: Tensor | None,
    mean: Tensor | None,
    variance: Tensor | None,
    training: bool,
    momentum: float,
    eps: float,
    *_: bool,
) -> Tensor:
    """Replace ``aten.batch_norm``: normalise, and record the statistics instead of updating running ones."""
    if not training or mean is None or variance is None:
        return torch.batch_norm(x, weight, bias, mean, variance, training, momentum, eps, False)
    result, batch_mean, inverse_std = torch.native_batch_norm(
        x, weight, bias, None, None, True, momentum, eps
    )
    if context.statistics is not None:
        # inverse_std is 1 / sqrt(variance + eps).
        moments = x.numel() // x.shape[1], batch_mean.detach(), inverse_std.detach().pow(-2) - eps
        context.statistics.record(number, (mean, variance, momentum), moments)
    return result


def add_(context: Any, number: int, x: Tensor, other: Any, **options: Any) -> Tensor:
    """Replace ``aten.add_``, so that BatchNorm's ``num_batches_tracked`` advances once per batch."""
    if context.statistics is not None and not context.statistics.may_increment(number, x):
        context.skipped.add(number)
    # A recomputation has no statistics. It inherits ``skipped``, and so skips what its first pass did.
    return x if number in context.skipped else x.add_(other, **options)
