"""Clipping by norm: no party moves the aggregate further than a bound.

McMahan, Ramage, Talwar, Zhang: Learning Differentially Private Recurrent Language Models, ICLR 2018: flat
clipping, u * min(1, S / ||u||), and per-layer clipping, where each of m tensors is held to S / sqrt(m).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import sqrt

import torch
from torch import Tensor

from hpc_fl.telemetry.ledger import Ledger


@dataclass(frozen=True)
class Clip:
    """Scales a party's update to an L2 norm of at most ``norm``, over all its buffers together.

    ``per_segment``: each of the model's tensors, of lengths ``segments``, is held to its share of the norm.
    ``counts``: counts the parties that were scaled, as "clipped".
    """

    norm: float
    counts: Ledger
    per_segment: bool = False
    segments: Sequence[int] = ()

    @torch.no_grad()
    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Clip each party's rows in place. Parts of an update may be on different devices."""
        parts = [part for of in rows.values() for part in self._parts(of)]
        groups = [[part] for part in parts] if self.per_segment else [parts]
        bound = self.norm / sqrt(len(groups))
        clipped = torch.zeros(len(ids), dtype=torch.bool, device=parts[0].device)
        for group in groups:
            # The square of a float32 cannot overflow in float64.
            norms = [torch.linalg.vector_norm(part, dim=1, dtype=torch.float64) for part in group]
            length = torch.linalg.vector_norm(torch.stack([norm.to(clipped.device) for norm in norms]), dim=0)
            clipped |= length > bound
            scale = torch.where(length > bound, bound / length, 1.0).float().unsqueeze(1)
            for part in group:
                part.mul_(scale.to(part.device))
        self.counts.add("clipped", int(clipped.sum()))

    def _parts(self, rows: Tensor) -> Sequence[Tensor]:
        return torch.split(rows, list(self.segments), 1) if self.per_segment else [rows]

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """The aggregate of clipped updates stays as it is."""
