"""Robust forms of the averages over parties' own state that make up the final model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import LOCAL_STATE, PARTY_MODELS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange.robust.attribution import OutlierScale
from hpc_fl.exchange.robust.median import Median
from hpc_fl.exchange.robust.norms import distance
from hpc_fl.training.evaluation.evaluate import ConsensusEvaluator
from hpc_fl.training.executor import LocalBuffers

_GATHERED_ELEMENTS: Final = 1 << 22


def median_over_ranks(
    transport: Transport, rows: Tensor, ledger: Ledger | None = None, kind: str = "measuring"
) -> Tensor | None:
    """Return the coordinate-wise median of the rows of all ranks. Every rank must call it.

    The rows are gathered a few million elements at a time. A NaN counts as larger than any number.

    Args:
        transport: The ranks.
        rows: This rank's rows (B, n), on any devices. B may be 0, and may differ between ranks.
        ledger: Counts the bytes that this rank sends.
        kind: The ledger entry for those bytes.

    Returns:
        The median (n,) in host memory, bitwise identical on every rank, or None if no rank has a row.
    """
    counts = allgather_integers(transport, len(rows))[:, 0]
    total = int(counts.sum())
    n = rows.shape[1]
    if not total:
        return None

    median = torch.empty(n, dtype=rows.dtype)
    width = max(1, _GATHERED_ELEMENTS // total)
    for start in range(0, n, width):
        block = rows[:, start : start + width].cpu().contiguous()
        gathered = torch.empty(total, block.shape[1], dtype=rows.dtype)
        transport.allgatherv(
            block.numpy().ravel(), gathered.numpy().ravel(), (counts * block.shape[1]).tolist()
        )
        median[start : start + width] = Median()(gathered, torch.ones(total, dtype=torch.float32))
        if ledger is not None:
            ledger.add(kind, block.nbytes * (transport.size - 1))
    return median


class MedianLocalBuffers(LocalBuffers):
    """Gives the global model the coordinate-wise median of the personal parameters and local buffers."""

    def _combine(self, transport: Transport) -> Tensor | None:
        rows = torch.empty(len(self._kept), self._length, dtype=torch.float64)
        for place, row in enumerate(self._rows_on_host(self._kept.values())):
            rows[place] = row
        return median_over_ranks(declare(transport, LOCAL_STATE), rows, self._ledger)


@dataclass(eq=False)
class RobustConsensusEvaluator(ConsensusEvaluator):
    """Evaluates a consensus model that a Byzantine party's own model cannot spoil, for clipped gossip.

    The parameters are the mean of the models that are not outliers around the coordinate-wise median, so they
    are the plain mean if no party stands out. Averaged buffers are the coordinate-wise median. Every party's
    model is sent to every rank for this.
    """

    @torch.no_grad()
    def mean(self, rows: Tensor) -> Tensor:
        """Return the consensus (n,) of all ranks' ``rows`` (B, n). Every rank must call it."""
        models = declare(self.transport, PARTY_MODELS)
        median = median_over_ranks(models, rows, self.ledger)
        trainable = self.model.trainable
        assert median is not None
        consensus = place_like(median, self.model.values)

        hosted = list(self.store.party_ids)
        distances = np.zeros(self.parties)
        distances[hosted] = [distance(row[:trainable], consensus[:trainable]) for row in rows]
        self._measure.reduce(distances, "control", message=PARTY_MODELS)
        kept = OutlierScale().inliers(distances.tolist())

        # Outliers enter the mean over all parties as zeros, so it is rescaled to the parties that are kept.
        if all(kept):
            mean = super().mean(rows)
        else:
            mean = super().mean(self._without_outliers(rows, [kept[party] for party in hosted]))
        consensus[:trainable] = mean[:trainable] * (self.parties / sum(kept))
        return consensus

    @staticmethod
    def _without_outliers(rows: Tensor, kept: list[bool]) -> Tensor:
        rows = rows.clone()
        for row, keep in zip(rows, kept, strict=True):
            if not keep:
                row.zero_()
        return rows
