"""Federated averaging with server momentum.

Hsu, Qi, Brown: Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification,
2019. m <- momentum * m + update; x <- x + lr * m.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from hpc_fl.strategies.momentum import momentum_step
from hpc_fl.strategies.specs import FedAvgMSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class FedAvgM(FedAvgMSpec, Strategy):
    """FedAvg with server momentum. The server state is ``momentum`` (trainable,).

    Attributes:
        lr: The server learning rate.
        momentum: The momentum coefficient.
    """

    def init(self, trainable: int, device: torch.device) -> ServerState:
        return {"momentum": torch.zeros(trainable, device=device)}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        momentum_step(
            params, update, state["momentum"], lr=self.lr, beta=self.momentum, lookahead=self.round.lookahead
        )
