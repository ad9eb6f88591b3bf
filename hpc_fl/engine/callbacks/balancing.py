"""Load balancing, which moves parties to the ranks that have trained fastest so far."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import ARRIVALS
from hpc_fl.comm.transport import Transport
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.exchange import ExchangeResult

_WORTHWHILE: Final = 0.9
"""Parties move only if a round would then take at most this fraction of its time."""

_IDLE_SPEED: Final = 1e-9
"""The assumed samples per second of a rank without parties, so that it gets none."""


class LoadBalancing(Callback):
    """Proposes a faster placement of the parties after each checkpoint.

    Args:
        transport: The ranks that take part.
        sizes: The number of samples of every party.
        placement: The parties that each rank hosts now.
        servers: The number of last ranks that host no party.
        training_seconds: Returns how long this rank's parties have trained.
    """

    may_run_late = True

    def __init__(
        self,
        transport: Transport,
        sizes: NDArray[np.int64],
        placement: PartyPlacement,
        servers: int,
        training_seconds: Callable[[], float],
    ) -> None:
        self._transport = transport
        self._sizes = sizes
        self._placement = placement
        self._servers = servers
        self._training_seconds = training_seconds
        self._hosted = np.isin(np.arange(len(sizes)), placement[transport.rank])
        self._samples_trained = 0

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        ids = np.asarray(cohort, np.int64)
        self._samples_trained += int(self._sizes[ids[self._hosted[ids]]].sum())

    def after_checkpoint(self) -> PartyPlacement | None:
        """Assign the largest parties first, each to the rank that would finish it first (Graham, 1969)."""
        speeds = self._speeds()
        if speeds is None:
            return None

        load = np.zeros(len(speeds))
        hosted = [list[int]() for _ in speeds]
        for party in np.argsort(-self._sizes, kind="stable").tolist():
            rank = int(((load + self._sizes[party]) / speeds).argmin())
            load[rank] += self._sizes[party]
            hosted[rank].append(party)

        # A round takes as long as its slowest rank. Compare that time with the present placement's.
        current = np.array([self._sizes[list(ids)].sum() for ids in self._placement[: len(speeds)]])
        if (load / speeds).max() > _WORTHWHILE * (current / speeds).max():
            return None
        return tuple(tuple(sorted(ids)) for ids in hosted) + ((),) * self._servers

    def _speeds(self) -> NDArray[np.float64] | None:
        """Return the samples per second of each rank that may host parties, or None if none has trained."""
        reports = np.zeros((self._transport.size, 2))  # Each rank's samples and seconds.
        local_report = np.array([self._samples_trained, self._training_seconds()])
        declare(self._transport, ARRIVALS).allgather(local_report, reports.reshape(-1))
        reports = reports[: self._transport.size - self._servers]
        measured = reports.min(1) > 0
        if not measured.any():
            return None
        speeds: NDArray[np.float64] = reports[:, 0] / np.where(measured, reports[:, 1], 1.0)
        for rank in np.flatnonzero(~measured).tolist():
            # Either its parties were not drawn, or it lost them because it was too slow.
            speeds[rank] = np.median(speeds[measured]) if len(self._placement[rank]) else _IDLE_SPEED
        return speeds
