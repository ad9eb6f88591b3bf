"""Quasi-global momentum: momentum that follows the change of the mixed model instead of local gradients.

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

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.decentralised import Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import QuasiGlobalSpec
from hpc_fl.training.executor import GradientHook, StepHook

_MOMENTUM: Final = "momentum"
_BEFORE: Final = "before"


@dataclass(frozen=True)
class QuasiGlobal(QuasiGlobalSpec, Decentralised):
    """Gossip with quasi-global momentum, which replaces the local optimiser's momentum.

    Each party stores ``momentum`` and ``before``, its model at the start of the round, (n,) each.

    Attributes:
        momentum: The weight beta of the momentum buffer in local steps.
        decay: The decay mu of the momentum buffer per round. The paper sets it equal to beta.
            With 1-bit, training stalls at 0.
    """

    needs_exact_mean = False
    follows_mixing = True

    def init(self, own: Own) -> None:
        own.kept[_MOMENTUM] = torch.zeros_like(own.model)
        own.kept[_BEFORE] = own.model.clone()

    def hook(self, kept: PartyStates) -> StepHook | None:
        def add_momentum(party_ids: Sequence[int], _: Tensor, grads: Tensor, __: Tensor) -> None:
            for party, row in zip(party_ids, grads, strict=True):
                row.add_(kept[party][_MOMENTUM], alpha=self.momentum)

        return GradientHook(add_momentum)

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        own.kept[_BEFORE].copy_(own.model)
        own.model.add_(local.update)

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        if rate > 0:
            change = own.kept[_BEFORE].sub_(mixed)
            own.kept[_MOMENTUM].mul_(self.decay).add_(change, alpha=(1 - self.decay) / rate)
