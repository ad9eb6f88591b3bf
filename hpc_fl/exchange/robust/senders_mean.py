"""The element-wise mean of sparse updates over only the parties that sent each element."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor


@dataclass(frozen=True)
class SendersMean:
    """The weighted mean of each element over the parties whose update is non-zero there."""

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        senders_weight = weights @ (rows != 0).to(weights.dtype)
        # The clamp avoids 0 / 0 for an element that no party has sent.
        return (weights @ rows).div_(senders_weight.clamp_(min=float(weights.min())))
