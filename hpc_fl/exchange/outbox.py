"""Sums the updates of a rank's parties before they are sent, and shares a round's totals among the ranks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives import allgather_bytes_sent
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import ROUND_TOTALS
from hpc_fl.comm.transport import Transport
from hpc_fl.compression.backends import cpu
from hpc_fl.core.multidevice import parts_of, place_like
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange.exchange import Updates


class Outbox:
    """Accumulates the weighted sum of this rank's parties.

    Weights are divided by the expected total first. The sum over all ranks is then the mean, and large but
    finite updates cannot overflow it.

    Args:
        buffers: The buffers (n,) by name that hold the sum. They are overwritten.
        negative_zeros: Whether the sum may hold -0.0, which saves a pass over a first party's update. Sign
            codecs would read it as negative.

    Attributes:
        total: The expected total weight.
        sums: The weight, the weighted loss and the number of the parties that were added.
        parties: The ids of the parties that were added.
    """

    def __init__(self, buffers: Mapping[str, Tensor], *, negative_zeros: bool = False) -> None:
        self.buffers = buffers
        self._negative_zeros = negative_zeros
        self.open(1.0, clear=False)

    def open(self, total: float, *, clear: bool = True) -> None:
        """Begin a new sum.

        Args:
            total: The summed weight of the parties expected on all ranks.
            clear: Whether to zero the buffers now. If not, they may hold the row of a single party that is
                added next, and :meth:`clear_if_stale` must be called before the sum is read.
        """
        self.total = total if total > 0 else 1.0
        self.sums = np.zeros(3)
        self.parties: list[int] = []
        self._stale = True
        if clear:
            self.clear_if_stale()

    def clear_if_stale(self) -> None:
        """Zero the buffers, unless they have been zeroed or added to since :meth:`open`."""
        if self._stale:
            for buffer in self.buffers.values():
                buffer.zero_()
        self._stale = False

    def add(self, updates: Updates) -> list[int]:
        """Add parties to the sum, and return the ids of those excluded for a non-finite update or loss."""
        if self._stale and len(updates.party_ids) == 1 and updates.buffers.keys() == self.buffers.keys():
            return self._begin_with(updates)

        # A buffer may be split across devices. ``parts`` holds its rows (B, length of the part) on each.
        entering = list(updates.party_ids)
        left_out = []
        weights = updates.weights
        losses, are_all_finite = download_and_check(updates.losses, updates.buffers.values())
        parts = {
            name: parts_of(place_like(rows, self.buffers[name])) for name, rows in updates.buffers.items()
        }

        # The parties are checked one by one only if the cheap check of all has failed.
        if not are_all_finite:
            by_part = (finite_rows(part).cpu() for buffer_parts in parts.values() for part in buffer_parts)
            finite = torch.stack([losses.isfinite(), *by_part]).all(0)
            left_out = [party for party, ok in zip(entering, finite.tolist(), strict=True) if not ok]
            entering = [party for party, ok in zip(entering, finite.tolist(), strict=True) if ok]
            parts = {name: [part[finite] for part in buffer_parts] for name, buffer_parts in parts.items()}
            weights = weights[finite.numpy()]
            losses = losses[finite]
        if not entering:
            return left_out

        # Add sum_b shares[b] * rows[b] to each buffer.
        self.clear_if_stale()
        shares = weights / np.float32(self.total)
        scale = torch.from_numpy(shares)
        for name, buffer_parts in parts.items():
            for total, rows in zip(parts_of(self.buffers[name]), buffer_parts, strict=True):
                if len(shares) == 1:
                    total.add_(rows[0], alpha=shares.item())
                else:
                    total.addmv_(rows.t(), scale if rows.is_cpu else scale.to(rows.device))
        self._count(entering, weights, losses)
        return left_out

    def _begin_with(self, updates: Updates) -> list[int]:
        """Overwrite the stale buffers with one party, and return its id if it is excluded.

        The buffers then stay stale, so the party can be checked in the pass that writes it.
        """
        losses = updates.losses.cpu()
        share = (updates.weights / np.float32(self.total)).item()
        # Write each buffer's part on each device, and stop at the first that is not finite.
        finite = math.isfinite(losses.item()) and all(
            self._write_scaled(row, share, total)
            for name, buffer in self.buffers.items()
            for total, (row,) in zip(
                parts_of(buffer), parts_of(place_like(updates.buffers[name], buffer)), strict=True
            )
        )
        if not finite:
            return list(updates.party_ids)
        self._stale = False
        self._count(updates.party_ids, updates.weights, losses)
        return []

    def _write_scaled(self, row: Tensor, share: float, out: Tensor) -> bool:
        """Set ``out``, which may be ``row`` itself, to ``share * row``. Return whether ``row`` was finite."""
        if self._negative_zeros and row.is_cpu and row.dtype == torch.float32 and row.is_contiguous():
            return bool(cpu().scale_add(row.detach().numpy(), share, None, out.numpy(), False))
        if not (math.isfinite(row.sum().item()) or row.isfinite().all()):
            return False
        # The zero turns -0.0 into 0.0, as a cleared buffer would.
        torch.add(out.new_zeros(()), row, alpha=share, out=out)
        return True

    def _count(self, parties: Sequence[int], weights: NDArray[np.float32], losses: Tensor) -> None:
        self.parties += parties
        shares = torch.from_numpy(weights / np.float32(self.total))
        self.sums += (float(weights.sum()), torch.dot(shares, losses).item(), len(weights))

    def rescale(self, before: float, after: float) -> None:
        """Multiply the buffers by ``before / after``, a ratio of total weights, unless ``after`` is 0."""
        if 0 < after != before:
            for buffer in self.buffers.values():
                buffer.mul_(before / after)


def download_and_check(losses: Tensor, buffers: Iterable[Tensor]) -> tuple[Tensor, bool]:
    """Return the losses (B,) on the host, and whether they and the buffers are finite, with one GPU wait.

    A finite sum proves finite terms. Large finite terms may give False.
    """
    sums = [rows.sum().reshape(1).to(losses.device) for rows in buffers]
    numbers = torch.cat([losses, *sums]).cpu()
    return numbers[: len(losses)].to(losses.dtype), math.isfinite(sum(numbers.tolist()))


def finite_rows(rows: Tensor) -> Tensor:
    """Return a boolean mask (B,) of the rows of (B, n) that hold neither NaN nor infinity.

    Only rows whose sum is not finite, which may be an overflow, are checked element by element.
    """
    finite = rows.sum(1).isfinite()
    for row in (~finite).nonzero().flatten().tolist():
        finite[row] = rows[row].isfinite().all()
    return finite


@dataclass(frozen=True)
class RoundTotals:
    """The totals of a round, which are identical on every rank.

    Attributes:
        sums: For each rank, the weight, the weighted loss and the number of its contributing parties (P, 3).
        left_out: Whether any party was excluded.
        stop: Whether any rank asks to stop.
    """

    sums: NDArray[np.float64]
    left_out: bool
    stop: bool


def gather_round_totals(
    transport: Transport, ledger: Ledger, sums: NDArray[np.float64], left_out: int, stop: bool = False
) -> RoundTotals:
    """Gather every rank's totals of a round. Every rank must call this.

    Args:
        transport: The ranks that take part.
        ledger: Counts the bytes that are sent.
        sums: The weight, the weighted loss and the number of this rank's contributing parties.
        left_out: The number of this rank's excluded parties.
        stop: Whether this rank asks all ranks to stop.
    """
    local_totals = np.array([*sums, left_out, float(stop)])
    table = np.zeros((transport.size, len(local_totals)))
    declare(transport, ROUND_TOTALS).allgather(local_totals, table)
    ledger.add("headers", allgather_bytes_sent(local_totals.nbytes, transport.size))
    return RoundTotals(sums=table[:, :3], left_out=bool(table[:, 3].any()), stop=bool(table[:, 4].any()))


def gather_party_ids(transport: Transport, names: Sequence[int]) -> tuple[int, ...]:
    """Gather party ids from all ranks, and return them in ascending order. Every rank must call this."""
    ids_by_rank = allgather_json(declare(transport, ROUND_TOTALS), list(names))
    return tuple(sorted(party for ids in ids_by_rank for party in ids))
