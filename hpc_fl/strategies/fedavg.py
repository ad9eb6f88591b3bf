"""Federated averaging.

McMahan, Moore, Ramage, Hampson, Aguera y Arcas: Communication-Efficient Learning of Deep Networks from
Decentralized Data, AISTATS 2017, algorithm 1. x <- x + lr * sum_i w_i (x_i - x) / sum_i w_i.
"""

from dataclasses import dataclass

from torch import Tensor

from hpc_fl.strategies.specs import FedAvgSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class FedAvg(FedAvgSpec, Strategy):
    """Federated averaging, which adds the weighted mean update to the global model.

    Attributes:
        lr: The server learning rate. 1 is plain averaging.
    """

    def step_gain(self, unsent: Tensor, weight: float, state: ServerState, share: float) -> Tensor | float:
        return share * self.lr

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        params.add_(update, alpha=self.lr)
