"""Parties that send something else than they have learned, to see what a rule for the aggregate withstands.

``a_little``: Baruch, Baruch, Goldberg: A Little Is Enough, NeurIPS 2019. ``inner_product``: Xie, Koyejo,
Gupta: Fall of Empires, UAI 2019. Both know what the others send.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.counter import key
from hpc_fl.data import PartyStore
from hpc_fl.multidevice import place_like
from hpc_fl.robust.aggregator import Aggregator
from hpc_fl.training.context import Round
from hpc_fl.training.seeding import Stream


def _a_little(lies: Tensor, others: Tensor, _: torch.Generator) -> Tensor:
    """So far from the mean that, with the liars, a majority of all is further."""
    parties = len(lies) + len(others)
    needed = parties // 2 + 1 - len(lies)
    share = (len(others) - max(needed, 0.5)) / len(others)  # liars may be a majority of a round
    deviations = NormalDist().inv_cdf(max(0.5, share))
    return others.mean(0) - deviations * others.std(0, correction=int(len(others) > 1))


def _gaussian(lies: Tensor, _: Tensor, random: torch.Generator) -> Tensor:
    return place_like(torch.randn(lies.shape, generator=random), lies)


LIES: Final[Mapping[str, Callable[[Tensor, Tensor, torch.Generator], Tensor]]] = {
    "sign_flip": lambda lies, _, __: -lies,
    "gaussian": _gaussian,
    "a_little": _a_little,
    "inner_product": lambda _, others, __: -3 * others.mean(0),
}
"""What liars send in place of their own updates, given those and the others'."""


@dataclass(frozen=True)
class Attacked:
    """``aggregator`` where the parties with ids below ``parties`` lie, of one mind."""

    aggregator: Aggregator
    name: str
    parties: int
    round: ClassVar[Round] = Round()

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        lying = torch.tensor([party < self.parties for party in self.round.counted], device=rows.device)
        if lying.any() and not lying.all():
            random = torch.Generator().manual_seed(key(self.round.seed, Stream.BUCKETS, self.round.number))
            rows[lying] = LIES[self.name](rows[lying], rows[~lying], random)
        return self.aggregator(rows, weights)


@dataclass(frozen=True)
class Broken:
    """A transform: what the parties with ids below ``parties`` send is not a number."""

    parties: int

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        broken = torch.tensor([party < self.parties for party in ids])
        for update in rows.values():
            update[broken] = torch.nan

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """They have no part in it."""


def mislabelled(store: PartyStore, parties: int, classes: int) -> PartyStore:
    """The same samples, but the parties with ids below ``parties`` have the last class for the first, ..."""
    labels = store.y.clone()
    for party in store.party_ids:
        if party < parties:
            rows = slice(*store.bounds(party))
            labels[rows] = classes - 1 - labels[rows]
    return PartyStore(store.x, labels, store.party_ids, store.counts, store.names)
