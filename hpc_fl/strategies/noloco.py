"""NoLoCo: DiLoCo without an allreduce. After many local steps, a party averages only with its neighbours.

Kolehmainen, Blagoev, Donaghy, Ersoy, Nies: NoLoCo: No-all-reduce Low Communication Training Method for Large
Models, 2025. With x_i a party's model, u_i its local update, and means taken over the party and its
neighbours of the round:

    m_i <- momentum m_i + lr mean(u) - pull (x_i - mean(x));   x_i <- x_i + m_i
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from hpc_fl.strategies.decentralised import Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import NoLoCoSpec

_UPDATE: Final = "update"
_MOMENTUM: Final = "momentum"
_BEFORE: Final = "before"


@dataclass(frozen=True)
class NoLoCo(NoLoCoSpec, Decentralised):
    """NoLoCo, which mixes the local ``update`` as well as the model and so sends twice the bytes.

    Each party stores its outer ``momentum`` and ``before``, its model before the mixing, (n,) each.

    Attributes:
        lr: The outer learning rate.
        momentum: The outer momentum.
        pull: The strength of the pull towards the neighbours' mean.
    """

    needs_exact_mean = False
    follows_mixing = True
    repeats_mixing = True

    def travels(self, n: int) -> Mapping[str, int]:
        return {_UPDATE: n}

    def init(self, own: Own) -> None:
        own.kept[_MOMENTUM] = torch.zeros_like(own.model)
        own.kept[_BEFORE] = own.model.clone()

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        own.kept[_BEFORE].copy_(own.model)
        own.mixed[_UPDATE].copy_(local.update)

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        before = own.kept[_BEFORE]
        momentum = own.kept[_MOMENTUM]
        momentum.mul_(self.momentum).add_(own.mixed[_UPDATE], alpha=self.lr)
        momentum.add_(mixed, alpha=self.pull).sub_(before, alpha=self.pull)
        torch.add(before, momentum, out=mixed)
