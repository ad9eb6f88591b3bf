"""Measures how much of an uncompressed gossip step a compressed one achieves."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import SCORE_SUMS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.telemetry.ledger import Ledger, ring_bytes
from hpc_fl.gossip import DenseMixer, Placement
from hpc_fl.gossip.topology import MixingMatrix

_WIDTH: Final = 13
"""The length of a sketch. It is prime, so that it seldom divides the width of a layer."""
_VECTOR: Final = 64 * _WIDTH
"""torch sums rows of this length with vector instructions, and rows as short as a sketch without."""
_EVERY: Final = 10
"""This many first rounds are measured, and then one in this many."""
_ROUNDING: Final = 1e-6
"""A move below this share of a sketch cannot be told from the rounding of float32."""


class MixingProbe:
    """Compares the move of the models in a gossip step with the move that the mixing matrix prescribes.

    Mixing is linear, so uncompressed gossip on short linear sketches of the models gives the sketch of the
    prescribed move. The actual move is projected onto that one, which averages out the codec's noise. Every
    rank must make the same calls.

    Args:
        transport: The ranks. Only neighbours receive a party's sketch.
        ledger: Counts all bytes as "control".
        placement: The parties that each rank hosts.
    """

    def __init__(self, transport: Transport, ledger: Ledger, placement: Placement) -> None:
        self._transport = declare(transport, SCORE_SUMS)
        self._ledger = ledger
        self._sent = Ledger()
        self._mixer = DenseMixer(transport, self._sent, placement)
        self._before: Tensor | None = None

    def before_mixing(self, rows: Tensor, round_: int) -> None:
        """Sketch the hosted parties' models (B, n), if this round is measured."""
        self._before = _sketch(rows) if round_ < _EVERY or (round_ + 1) % _EVERY == 0 else None

    def share(self, rows: Tensor, matrix: MixingMatrix, round_: int) -> float | None:
        """Do :meth:`measure` and :meth:`shares` for one round."""
        return self.shares([self.measure(rows, matrix, round_)])[0]

    def measure(self, rows: Tensor, matrix: MixingMatrix, round_: int) -> NDArray[np.float64] | None:
        """Return this rank's terms for :meth:`shares` from the mixed ``rows``, if the round is measured."""
        if self._before is None:
            return None
        prescribed = self._before.clone()
        actual = _sketch(rows).sub_(self._before).double()
        self._mixer.mix(prescribed, matrix, round_)
        prescribed = prescribed.sub_(self._before).double()

        # The share is <actual, prescribed> / ||prescribed||^2. The third sum is the level of rounding errors.
        terms = actual * prescribed, prescribed.square(), (_ROUNDING * self._before.double()).square()
        sums = np.array([term.sum().item() for term in terms])
        sent = sum(self._sent.take().values()) + ring_bytes(sums.nbytes, self._transport.size)
        self._ledger.add("control", sent)
        return sums

    def shares(self, rounds: Sequence[NDArray[np.float64] | None]) -> list[float | None]:
        """Return the share of the prescribed move that each round has made: 1 for all, 0 for none.

        A share is None if the round was not measured, or if the models already agreed or had diverged.
        """
        measured = [place for place, terms in enumerate(rounds) if terms is not None]
        sums = np.array([rounds[place] for place in measured])
        if measured:
            self._transport.allreduce(sums)
        # ``totals`` is (<actual, prescribed>, ||prescribed||^2, the level of rounding errors).
        shares = {
            place: float(totals[0] / totals[1])
            for place, totals in zip(measured, sums, strict=True)
            if np.isfinite(totals).all() and totals[1] > totals[2]
        }
        return [shares.get(place) for place in range(len(rounds))]

    def close(self) -> None:
        """Free the probe's transport."""
        self._mixer.close()


def _sketch(rows: Tensor) -> Tensor:
    """Return each row's sums of every ``_WIDTH``-th element, as (B, _WIDTH) in host memory."""
    sketches = torch.zeros(len(rows), _WIDTH, dtype=torch.float32)
    for sketch, row in zip(sketches, rows, strict=True):
        for part in parts_of(row):
            whole = len(part) - len(part) % _VECTOR
            sums = part[:whole].view(-1, _VECTOR).sum(0)
            sums[: len(part) - whole] += part[whole:]
            sketch.add_(sums.view(-1, _WIDTH).sum(0).cpu())
    return sketches
