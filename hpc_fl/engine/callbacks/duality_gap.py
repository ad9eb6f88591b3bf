"""Reports the duality gap of the CoCoA solver."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.training.context import Round
from hpc_fl.training.executors.cocoa import Cocoa


class DualityGap(Callback):
    """Adds ``duality_gap``, an upper bound on the distance to the optimal objective, to each record.

    A round that is repeated with other sites has no gap, because the gap is a sum over the sites.

    Args:
        solver: The solver.
        opened: Decides whether a secure sum may be opened. None for no rules.
        parties: The ids of this rank's parties that have samples.
    """

    def __init__(self, solver: Cocoa, opened: OpenedSums | None = None, parties: Sequence[int] = ()) -> None:
        self._solver = solver
        self._opened = opened or OpenedSums()
        self._parties = parties
        self._metrics: dict[str, float] = {}

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        claim = self._opened.claim("duality gap", self._parties, {}, optional=True)
        claim.record()
        self._metrics = {} if claim.repeated else {"duality_gap": self._solver.gap(params)}

    def metrics(self) -> Mapping[str, Any]:
        return self._metrics
