"""Clipping by norm, which bounds how far one party can move the aggregate.

McMahan, Ramage, Talwar, Zhang: Learning Differentially Private Recurrent Language Models, ICLR 2018: flat
clipping, u * min(1, S / ||u||), and per-layer clipping, where each of m tensors is held to S / sqrt(m).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import sqrt

import torch
from torch import Tensor

from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.stateful import CountingTransform


@dataclass(frozen=True)
class Clip:
    """Scales each party's update to an L2 norm of at most ``norm``, over all its buffers together.

    Args:
        norm: The bound.
        counts: Counts the updates that were scaled, as "clipped".
        per_segment: Whether each of the m tensors of the model is clipped to ``norm / sqrt(m)`` instead.
        segments: The lengths of the model's tensors.
    """

    norm: float
    counts: Ledger
    per_segment: bool = False
    segments: Sequence[int] = ()

    @torch.no_grad()
    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Clip each party's rows in place. Parts of an update may be on different devices."""
        parts = [part for update in rows.values() for part in self._parts(update)]
        groups = [[part] for part in parts] if self.per_segment else [parts]
        # Each group is clipped on its own. With this bound for each, the whole update is within the norm.
        bound = self.norm / sqrt(len(groups))
        clipped = torch.zeros(len(ids), dtype=torch.bool, device=parts[0].device)
        for group in groups:
            clipped |= clip_rows(group, bound).to(clipped.device) > bound
        self.counts.add("clipped", int(clipped.sum()))

    def _parts(self, rows: Tensor) -> Sequence[Tensor]:
        return torch.split(rows, list(self.segments), 1) if self.per_segment else [rows]

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Leave the aggregate unchanged."""


@dataclass(frozen=True)
class SummedClipCounts(CountingTransform):
    """A transform that publishes only the number of clipped updates over all ranks, and changes no update.

    Attributes:
        local_counts: The counts of this rank's clipping transforms.
        published: Receives the sum.
        add_up: Sums a number over the ranks by secure aggregation. It also takes the noise's standard
            deviation, which is 0 here.
    """

    local_counts: Ledger
    published: Ledger
    add_up: Callable[[float, float], float]

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Leave the updates unchanged."""

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Sum the counts since the last call. Every rank must call this."""
        self.published.add("clipped", round(self.add_up(self.local_counts.take().get("clipped", 0), 0.0)))

    def discard(self) -> None:
        """Forget the counts of a round that did not count."""
        self.local_counts.take()


def clip_rows(parts: Sequence[Tensor], bound: float) -> Tensor:
    """Clip the rows of tensors (B, n) jointly and in place, and return their former float64 norms (B,)."""
    # The square of a float32 cannot overflow in float64.
    by_part = [torch.linalg.vector_norm(part, dim=1, dtype=torch.float64) for part in parts]
    norms: Tensor = torch.linalg.vector_norm(torch.stack([x.to(parts[0].device) for x in by_part]), dim=0)
    scale = torch.where(norms > bound, bound / norms, 1.0).float().unsqueeze(1)
    for part in parts:
        part.mul_(scale.to(part.device))
    return norms
