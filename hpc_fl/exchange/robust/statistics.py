"""Robust aggregation of averaged buffers, such as BatchNorm's running statistics.

Statistics are values in the units of each feature, not updates, so a bound on the norm of an update says
nothing about them, and a rule that compares whole vectors overlooks a negative variance in a small feature.
Under every rule they are therefore combined by the coordinate-wise median.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.multidevice import place_like
from hpc_fl.core.state import State
from hpc_fl.exchange.robust.median import FEWEST_FOR_MEDIAN, Median

_WINDOW: Final = 15
_PARTIES: Final = "parties"
_REPORTS: Final = "reports"


class StatisticsMedian:
    """The coordinate-wise median of the statistics that parties report. It is identical on every rank.

    Where there are too few reports for a median, the global model's current statistics fill the gap.

    Args:
        parties: The number of parties in the run.
        asynchronous: Whether a server step has only a few of the parties that are training. The median then
            includes the latest reports of other parties, up to 15 in all, which are kept in host memory.
    """

    def __init__(self, parties: int, *, asynchronous: bool = False) -> None:
        self._fewest = min(parties, FEWEST_FOR_MEDIAN)
        self._window = min(parties, _WINDOW) if asynchronous else 0
        self._latest: dict[int, Tensor] = {}
        self._reports = 0

    def __call__(self, rows: Tensor, parties: Sequence[int], current: Tensor) -> Tensor:
        """Aggregate one round's reports.

        Args:
            rows: The statistics (B, m) that the round's parties report.
            parties: The id of each row's party.
            current: The global model's statistics (m,).

        Returns:
            The median (m,), on the devices of ``current``.
        """
        fresh = list(rows.cpu())
        # A party's new report replaces its old one. ``_latest`` is ordered from oldest to newest.
        for party in parties:
            self._latest.pop(party, None)
        # The newest reports of other parties fill the rest of the window.
        room = max(0, self._window - len(fresh))
        earlier = list(self._latest.values())[::-1][:room]
        self._remember(parties, fresh)

        # Until the window has filled once, the first arrivals must not form a majority by themselves.
        needed = self._window if self._reports < self._window else self._fewest
        padding = [current.cpu()] * (needed - len(fresh) - len(earlier))
        reports = torch.stack([*fresh, *earlier, *padding])
        return place_like(Median()(reports, torch.ones(len(reports), dtype=torch.float32)), current)

    def _remember(self, parties: Sequence[int], rows: Sequence[Tensor]) -> None:
        if self._window:
            self._latest.update({party: row.clone() for party, row in zip(parties, rows, strict=True)})
            self._latest = dict(list(self._latest.items())[-self._window :])
            self._reports += len(rows)

    def state(self) -> dict[str, Tensor]:
        """Return the remembered reports, named by party id, with their order and the number ever received."""
        if not self._latest:
            return {}
        counters = {_PARTIES: torch.tensor(list(self._latest)), _REPORTS: torch.tensor(self._reports)}
        return counters | {str(party): row for party, row in self._latest.items()}

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`. If any report is missing, the window starts empty."""
        parties: list[int] = state[_PARTIES].tolist() if _PARTIES in state else []
        if parties and all(str(party) in state for party in parties):
            self._latest = {party: state[str(party)].cpu() for party in parties}
            self._reports = int(state[_REPORTS])
        else:
            self._latest = {}
            self._reports = 0
