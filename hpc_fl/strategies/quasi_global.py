"""Quasi-global momentum: momentum along the way that the mixed models go, not along the local gradients.

Lin, Karimireddy, Stich, Jaggi: Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
Heterogeneous Data, ICML 2021, algorithm 1 (QG-DSGDm). Local steps follow g + beta m_i. After mixing, with
x_i' the new model and r = learning rate times local steps:

    m_i <- mu m_i + (1 - mu) (x_i - x_i') / r
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from hpc_fl.state import PartyStates
from hpc_fl.strategies.decentralised import Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import QuasiGlobalSpec
from hpc_fl.training.executor import Corrected, StepHook

_MOMENTUM: Final = "momentum"
_BEFORE: Final = "before"


@dataclass(frozen=True)
class QuasiGlobal(QuasiGlobalSpec, Decentralised):
    """``momentum`` is beta, ``decay`` mu (the paper: the same). It takes the place of the local optimiser's
    momentum, which should be 0.

    Kept: ``momentum`` (n,), and ``before``: the model that the round started from.
    """

    def init(self, own: Own) -> None:
        own.kept[_MOMENTUM] = torch.zeros_like(own.model)
        own.kept[_BEFORE] = own.model.clone()

    def hook(self, kept: PartyStates) -> StepHook | None:
        def add_momentum(party_ids: Sequence[int], _: Tensor, grads: Tensor, __: Tensor) -> None:
            for party, row in zip(party_ids, grads, strict=True):
                row.add_(kept[party][_MOMENTUM], alpha=self.momentum)

        return Corrected(add_momentum)

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        own.kept[_BEFORE].copy_(own.model)
        own.model.add_(local.update)

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        if rate > 0:
            way = own.kept[_BEFORE].sub_(mixed)
            own.kept[_MOMENTUM].mul_(self.decay).add_(way, alpha=(1 - self.decay) / rate)
