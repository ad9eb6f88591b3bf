"""Reports the duality gap of the CoCoA solver."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from hpc_fl.rounds.callbacks.base import Callback
from hpc_fl.training.cocoa import Cocoa
from hpc_fl.training.context import Round


class DualityGap(Callback):
    """Adds ``duality_gap``, an upper bound on the distance to the optimal objective, to each record."""

    def __init__(self, solver: Cocoa) -> None:
        self._solver = solver
        self._metrics: dict[str, float] = {}

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        self._metrics["duality_gap"] = self._solver.gap(params)

    def metrics(self) -> Mapping[str, Any]:
        return self._metrics
