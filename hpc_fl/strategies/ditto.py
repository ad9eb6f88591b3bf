"""Ditto: each party trains a personalised model that is regularised towards the global model.

Li, Hu, Beirami, Smith: Ditto: Fair and Robust Federated Learning Through Personalization, ICML 2021,
algorithm 1. The global model x is trained by FedAvg. In each round, a party's personalised model v_i takes
the same number of local steps along g + mu (v_i - x). It is never sent.
"""

from dataclasses import dataclass

from torch import Tensor

from hpc_fl.strategies.fedavg import FedAvg
from hpc_fl.strategies.specs import DittoSpec
from hpc_fl.training.executor import GradientHook, StepHook


@dataclass(frozen=True)
class Ditto(DittoSpec, FedAvg):
    """FedAvg with a personalised model for each party.

    Attributes:
        mu: The strength of the pull towards the global model. With 0, each party learns from its data alone.
    """

    def own_hook(self, agreed: Tensor) -> StepHook:
        return GradientHook(lambda _, params, grads, __: grads.add_(params - agreed, alpha=self.mu))
