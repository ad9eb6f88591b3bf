"""BatchNorm whose running statistics are those of whole batches, however many micro-batches they come in.

Kim et al.: torchgpipe: On-the-fly Pipeline Parallelism for Training Giant Models, 2020 (deferred BatchNorm).
Each micro-batch is normalised by its own mean and variance; the running ones move once a batch, by those of
all its samples.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

Running = tuple[Tensor, Tensor, float]
"""The running mean and variance of a layer, and its momentum."""
Found = tuple[int, Tensor, Tensor]
"""Of a micro-batch: how many values each channel had, their mean and variance."""


class Statistics:
    """What one stage finds in one step; ``buffers``: the tensors that it works with."""

    def __init__(self, buffers: Sequence[Tensor]) -> None:
        self._buffers = frozenset(map(id, buffers))
        self._layers: dict[int, tuple[Running, list[Found]]] = {}
        self._counted: set[int] = set()

    def note(self, number: int, running: Running, found: Found) -> None:
        """Keeps what the operation of this ``number`` found in a micro-batch."""
        self._layers.setdefault(number, (running, []))[1].append(found)

    def counts(self, number: int, buffer: Tensor) -> bool:
        """Whether the operation may change ``buffer`` now: a counter of batches only once a step."""
        if id(buffer) not in self._buffers or buffer.is_floating_point():
            return True
        again = number in self._counted
        self._counted.add(number)
        return not again

    @torch.no_grad()
    def apply(self) -> None:
        """Moves the running means and variances, as the whole batch in one piece would."""
        for (running_mean, running_variance, momentum), found in self._layers.values():
            total = sum(count for count, _, _ in found)
            mean = torch.stack([m.double() * (count / total) for count, m, _ in found]).sum(0)
            squares = [(v.double() + (m - mean).square()) * (count / total) for count, m, v in found]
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
    """Takes the place of ``aten.batch_norm``."""
    if not training or mean is None or variance is None:
        return torch.batch_norm(x, weight, bias, mean, variance, training, momentum, eps, False)
    result, own_mean, inverse = torch.native_batch_norm(x, weight, bias, None, None, True, momentum, eps)
    if context.statistics is not None:
        found = x.numel() // x.shape[1], own_mean.detach(), inverse.detach().pow(-2) - eps
        context.statistics.note(number, (mean, variance, momentum), found)
    return result


def add_(context: Any, number: int, x: Tensor, other: Any, **options: Any) -> Tensor:
    """Takes the place of ``aten.add_``: BatchNorm's counter of batches counts each once."""
    counts = context.statistics is None or context.statistics.counts(number, x)
    return x.add_(other, **options) if counts else x
