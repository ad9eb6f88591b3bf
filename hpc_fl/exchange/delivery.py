"""Tracks what the server applies of each party's update, after transforms, codec and aggregation rule."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from hpc_fl.core.multidevice import place_like


@dataclass
class Delivery:
    """One party's update before and after an exchange, as rows (length,) by buffer name.

    Attributes:
        reported: The rows that the strategy handed to the exchange.
        applied: The rows that the server applies, now or later through error feedback. Apart from changes of
            the error-feedback residuals, their weighted mean over all counted parties is the aggregate.
        forged: Whether a simulated attack replaced the update, in which case ``applied`` stems from the
            forgery.
    """

    reported: dict[str, Tensor] = field(default_factory=dict)
    applied: dict[str, Tensor] = field(default_factory=dict)
    forged: bool = False


class DeliveryTracker:
    """Collects the :class:`Delivery` of each hosted party during one exchange.

    It holds two copies of each tracked buffer for every hosted party of the round.

    Args:
        names: The buffers to track. With none, every method does nothing.
    """

    def __init__(self, names: Collection[str] = ()) -> None:
        self.names = tuple(names)
        self.deliveries: dict[int, Delivery] = {}

    def report(self, parties: Sequence[int], buffers: Mapping[str, Tensor]) -> None:
        """Copy the parties' rows (B, length) before anything changes them."""
        for name in self.names:
            for party, row in zip(parties, buffers[name], strict=True):
                self.deliveries.setdefault(party, Delivery()).reported[name] = row.clone()

    def record(self, name: str, party: int, row: Tensor, *, forged: bool = False) -> None:
        """Set a party's applied row to a copy of ``row``. Parties of other ranks are ignored."""
        if name in self.names and party in self.deliveries:
            self.deliveries[party].applied[name] = row.clone()
            self.deliveries[party].forged = forged

    def adjust(self, name: str, parties: Collection[int], change: Tensor, factor: float = 1.0) -> None:
        """Add ``factor * change`` to the applied rows of those of ``parties`` that are hosted here."""
        for party in parties:
            if party in self.deliveries:
                applied = self.deliveries[party].applied[name]
                applied.add_(place_like(change, applied), alpha=factor)

    def take(self, counted: Collection[int]) -> dict[int, Delivery]:
        """Return the deliveries of the hosted parties among ``counted``, and forget all."""
        deliveries = self.deliveries
        self.deliveries = {}
        return {party: deliveries[party] for party in counted if party in deliveries} if deliveries else {}
