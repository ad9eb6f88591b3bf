"""Gossip in which no neighbour pulls further than a radius: x_i += sum_j w_ij clip(x_j - x_i).

He, Karimireddy, Jaggi: Byzantine-Robust Decentralized Learning via ClippedGossip, 2022.
"""

from typing import ClassVar

import torch
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.arrays import as_array
from hpc_fl.compression.reading import Reading
from hpc_fl.gossip.encoded import Arrivals, DirectMixer, Takers
from hpc_fl.gossip.routes import Placement, Routes
from hpc_fl.telemetry.ledger import Ledger


class ClippedMixer(DirectMixer):
    """A node goes at most ``radius`` times its weight towards each neighbour, whatever that sends; see
    :class:`DirectMixer`. The mean over the nodes is kept only where nobody is clipped.
    """

    name: ClassVar[str] = "clipped"

    def __init__(
        self, transport: Transport, ledger: Ledger, placement: Placement, codec: Codec, *, radius: float
    ) -> None:
        super().__init__(transport, ledger, placement, codec)
        self.radius = radius

    def _apply(self, rows: Tensor, routes: Routes, own: list[Payload | None], arrivals: Arrivals) -> None:
        before = rows.clone()
        decoded = torch.zeros_like(rows[0]) if len(rows) else rows  # A rank without nodes receives nothing.

        def take(reading: Reading | None, takers: Takers) -> None:
            if reading is None:
                return
            reading.into(as_array(decoded))
            for row, weight in takers:
                if own[row] is not None:
                    away = decoded - before[row]
                    length = torch.linalg.vector_norm(away, dtype=torch.float64).item()
                    rows[row].add_(away, alpha=weight * min(1.0, self.radius / max(length, 1e-30)))

        for payload, x, takers in zip(own, before, routes.inside, strict=True):
            take(None if payload is None else self.codec.read(payload, as_array(x)), takers)
        for takers, reading in arrivals.readings():
            take(reading, takers)
