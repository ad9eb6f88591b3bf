"""What the parties of a rank bring together before anything travels, and what all ranks learn of it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives import allgather_bytes_sent
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.exchange.exchange import Updates
from hpc_fl.multidevice import parts_of, place_like
from hpc_fl.telemetry.ledger import Ledger


class Outbox:
    """The weighted sum of this rank's parties, in ``buffers`` (n,) by name, which it overwrites.

    ``sums``: weight, weighted loss and number of those that entered; weights are divided by the expected
    ``total`` before, so that the sum over all ranks is the mean, and large but finite updates cannot overflow
    it. ``parties``: the ids of those that entered.
    """

    def __init__(self, buffers: Mapping[str, Tensor]) -> None:
        self.buffers = buffers
        self.open(1.0)

    def open(self, total: float) -> None:
        """Empties it; ``total``: the sum of the weights of all parties expected on all ranks."""
        self.total = total if total > 0 else 1.0
        self.sums = np.zeros(3)
        self.parties: list[int] = []
        for buffer in self.buffers.values():
            buffer.zero_()

    def add(self, updates: Updates) -> list[int]:
        """Add parties to the sum, and return the ids of those excluded for a non-finite update or loss."""
        entering, left_out = list(updates.party_ids), []
        weights, losses = updates.weights, updates.losses.cpu()
        parts = {
            name: parts_of(place_like(rows, self.buffers[name])) for name, rows in updates.buffers.items()
        }
        if not all_finite(losses, updates.buffers):
            by_part = (finite_rows(part).cpu() for of in parts.values() for part in of)
            finite = torch.stack([losses.isfinite(), *by_part]).all(0)
            left_out = [p for p, ok in zip(entering, finite.tolist(), strict=True) if not ok]
            entering = [p for p, ok in zip(entering, finite.tolist(), strict=True) if ok]
            parts = {name: [part[finite] for part in of] for name, of in parts.items()}
            weights, losses = weights[finite.numpy()], losses[finite]
        if not entering:
            return left_out
        self.parties += entering
        scale = torch.from_numpy(weights / np.float32(self.total))
        for name, of in parts.items():
            for total, rows in zip(parts_of(self.buffers[name]), of, strict=True):
                if len(rows) == 1:
                    total.add_(rows[0], alpha=scale[0].item())
                else:
                    total.addmv_(rows.t(), scale.to(rows.device))
        self.sums += (weights.sum(), torch.dot(scale, losses).item(), len(weights))
        return left_out

    def rescale(self, before: float, after: float) -> None:
        """Multiplies the buffers by before / after, where some weight is left and parties were left out."""
        if 0 < after != before:
            for buffer in self.buffers.values():
                buffer.mul_(before / after)


def all_finite(losses: Tensor, buffers: Mapping[str, Tensor]) -> bool:
    """Return True if every sum is finite, which proves finite terms. Large finite terms may give False."""
    return all(math.isfinite(tensor.sum().item()) for tensor in (losses, *buffers.values()))


def finite_rows(rows: Tensor) -> Tensor:
    """Which rows of (B, n) hold neither NaN nor infinity; (B,) bool. Only those whose sum is not finite, as
    it may be an overflow, are looked at element by element.
    """
    finite = rows.sum(1).isfinite()
    for row in (~finite).nonzero().flatten().tolist():
        finite[row] = rows[row].isfinite().all()
    return finite


@dataclass(frozen=True)
class RoundTotals:
    """What every rank knows of a round. ``sums`` (P, 3): by rank, the weight, the weighted loss and the
    number of the parties that entered; ``left_out``: whether some party did not; ``stop``: whether some
    rank asks all to stop.
    """

    sums: NDArray[np.float64]
    left_out: bool
    stop: bool


def share_facts(
    transport: Transport, ledger: Ledger, sums: NDArray[np.float64], left_out: int, stop: bool
) -> RoundTotals:
    """The facts of all ranks, given this one's. Every rank must call it."""
    mine = np.array([*sums, left_out, float(stop)])
    table = np.zeros((transport.size, len(mine)))
    transport.allgather(mine, table)
    ledger.add("headers", allgather_bytes_sent(mine.nbytes, transport.size))
    return RoundTotals(table[:, :3], bool(table[:, 3].any()), bool(table[:, 4].any()))


def names_everywhere(transport: Transport, names: Sequence[int]) -> tuple[int, ...]:
    """The party ids that all ranks name, ascending (collective)."""
    return tuple(sorted(party for theirs in allgather_json(transport, list(names)) for party in theirs))
