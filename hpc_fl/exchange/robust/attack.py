"""Simulated Byzantine parties, for measuring what an aggregation rule withstands.

``a_little``: Baruch, Baruch, Goldberg: A Little Is Enough, NeurIPS 2019. ``inner_product``: Xie, Koyejo,
Gupta: Fall of Empires, UAI 2019. Both attacks know the honest parties' updates. In a server step without an
honest party, such as a single asynchronous arrival, the attackers use their own true updates as an estimate.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.core.multidevice import place_like
from hpc_fl.core.rng import key
from hpc_fl.data import PartyStore
from hpc_fl.exchange.robust.aggregator import Aggregator
from hpc_fl.exchange.robust.attribution import OutlierScale, contributions
from hpc_fl.training.context import Round, with_round
from hpc_fl.training.objectives.losses import IGNORED
from hpc_fl.training.seeding import Stream


def _a_little(true_updates: Tensor, honest: Tensor, _: torch.Generator) -> Tensor:
    """Shift the honest mean as far as possible while a majority of all updates lies even further out."""
    parties = len(true_updates) + len(honest)
    # For a majority, the attackers need this many honest updates beyond the forged one. With normally
    # distributed updates, that fixes the shift in standard deviations.
    supporters = parties // 2 + 1 - len(true_updates)
    share = (len(honest) - max(supporters, 0.5)) / len(honest)  # Attackers may be a majority of a round.
    z_score = NormalDist().inv_cdf(max(0.5, share))
    correction = 1 if len(honest) > 1 else 0  # Bessel's correction would give NaN for a single update.
    return honest.mean(0) - z_score * honest.std(0, correction=correction)


def _gaussian(true_updates: Tensor, _: Tensor, random: torch.Generator) -> Tensor:
    return place_like(torch.randn(true_updates.shape, dtype=torch.float32, generator=random), true_updates)


UPDATE_FORGERIES: Final[Mapping[str, Callable[[Tensor, Tensor, torch.Generator], Tensor]]] = {
    "sign_flip": lambda true_updates, _, __: -true_updates,
    "gaussian": _gaussian,
    "a_little": _a_little,
    "inner_product": lambda _, honest, __: -3 * honest.mean(0),
}
"""The attacks that forge updates. Each takes the attackers' true updates and the honest parties' updates."""


@dataclass(frozen=True)
class Attacked:
    """Replaces the updates of colluding attackers before a rule aggregates them.

    Args:
        aggregator: The rule.
        name: A key of :data:`UPDATE_FORGERIES`.
        parties: The parties with ids below this number attack.
    """

    aggregator: Aggregator
    name: str
    parties: int
    round: ClassVar[Round] = Round()

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        return with_round(self.aggregator, self.round)(self._forge(rows), weights)

    def contributions(self, rows: Tensor, weights: Tensor, result: Tensor, spread: OutlierScale) -> Tensor:
        """Return the updates, forged ones included, as far as the rule has admitted them."""
        return contributions(
            with_round(self.aggregator, self.round), self._forge(rows), weights, result, spread
        )

    def _forge(self, rows: Tensor) -> Tensor:
        attacks = torch.tensor([party < self.parties for party in self.round.counted], device=rows.device)
        if attacks.any():
            random = torch.Generator().manual_seed(key(self.round.seed, Stream.BUCKETS, self.round.number))
            honest = rows if attacks.all() else rows[~attacks]
            rows[attacks] = UPDATE_FORGERIES[self.name](rows[attacks], honest, random)
        return rows


@dataclass(frozen=True)
class NanAttack:
    """The transform of the ``nan`` attack: parties with ids below ``parties`` send NaN."""

    parties: int

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Overwrite the attackers' rows with NaN."""
        broken = torch.tensor([party < self.parties for party in ids])
        for update in rows.values():
            update[broken] = torch.nan

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Leave the aggregate unchanged."""


def mislabelled(store: PartyStore, parties: int, classes: int, ignored: int | None = None) -> PartyStore:
    """Apply the ``label_flip`` attack, which turns class c into class ``classes - 1 - c``.

    Args:
        store: The samples of this rank's parties. It is not modified.
        parties: The parties with ids below this number attack.
        classes: The number of classes.
        ignored: The run's own marker of positions without a label.

    Returns:
        A store with the same features. Positions without a label keep their marker.
    """

    def flip(party: int, targets: Tensor) -> Tensor:
        if party >= parties:
            return targets
        if targets.is_floating_point():  # one column for each class
            return targets.flip(-1)
        has_no_label = (targets == IGNORED) | (targets == (IGNORED if ignored is None else ignored))
        return torch.where(has_no_label, targets, classes - 1 - targets)

    return store.relabelled(flip)
