"""Synchronous SGD: one gradient per party and round, and one server step on their mean.

McMahan et al., AISTATS 2017 (FedSGD); Chen, Pan, Monga, Bengio, Jozefowicz: Revisiting Distributed
Synchronous SGD, 2016. With g the weighted mean of the gradients of one batch per party:

    m <- momentum * m + g + weight_decay * x      x <- x - lr * m
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from hpc_fl.strategies.momentum import momentum_step
from hpc_fl.strategies.specs import FedSgdSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class FedSGD(FedSgdSpec, Strategy):
    """FedSGD, or synchronous data-parallel SGD.

    Attributes:
        lr: The server learning rate, which follows ``training.schedule``.
        momentum: The momentum coefficient. Above 0, the server state is ``momentum`` (trainable,).
        weight_decay: The L2 penalty, which is added to the mean gradient.
    """

    def step_momentum(self) -> float:
        return self.momentum

    def init(self, trainable: int, device: torch.device) -> ServerState:
        if not self.momentum:
            return {}
        return {"momentum": torch.zeros(trainable, dtype=torch.float32, device=device)}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        if self.weight_decay:
            # ``update`` is minus the mean gradient.
            update.add_(params, alpha=-self.weight_decay)
        lr = self.round.scheduled(self.lr)
        lookahead = self.round.lookahead
        if self.momentum:
            momentum_step(params, update, state["momentum"], lr=lr, beta=self.momentum, lookahead=lookahead)
        else:
            params.add_(update, alpha=lr)
