"""Synchronous SGD: one gradient per party and round, one step on their mean.

McMahan et al., AISTATS 2017 (FedSGD); Chen, Pan, Monga, Bengio, Jozefowicz: Revisiting Distributed
Synchronous SGD, 2016. m <- momentum * m + g; x <- x - lr * (m + decay * x), with g the weighted mean gradient
of one batch of each party. ``training.schedule`` applies to lr.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from hpc_fl.strategies.specs import FedSgdSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class FedSGD(FedSgdSpec, Strategy):
    """State ``momentum`` (trainable,) where momentum is used."""

    gradient_only: ClassVar[bool] = True

    def init(self, trainable: int, device: torch.device) -> ServerState:
        return {"momentum": torch.zeros(trainable, device=device)} if self.momentum else {}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        if self.weight_decay:
            update.add_(params, alpha=-self.weight_decay)
        if self.momentum:
            update = state["momentum"].mul_(self.momentum).add_(update)
        params.add_(update, alpha=self.round.scheduled(self.lr))
