"""Federated averaging with server momentum.

Hsu, Qi, Brown: Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification,
2019. m <- momentum * m + update; x <- x + lr * m.
"""

from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from hpc_fl.strategies.momentum import lookahead_by_range, momentum_step, stable_lookahead
from hpc_fl.strategies.specs import FedAvgMSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class FedAvgM(FedAvgMSpec, Strategy):
    """FedAvg with server momentum. The server state is ``momentum`` (trainable,).

    Attributes:
        lr: The server learning rate.
        momentum: The momentum coefficient.
    """

    @property
    def _is_nesterov(self) -> bool:
        return False

    def step_momentum(self) -> float:
        return self.momentum

    def step_gain(self, unsent: Tensor, weight: float, state: ServerState, share: float) -> Tensor | float:
        return share * (self.lr / (1 - self.momentum))

    def longest_lookahead(self) -> float:
        return stable_lookahead(self.lr, self.momentum, nesterov=self._is_nesterov)

    def init(self, trainable: int, device: torch.device) -> ServerState:
        return {"momentum": torch.zeros(trainable, dtype=torch.float32, device=device)}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        take_step = partial(momentum_step, lr=self.lr, beta=self.momentum, nesterov=self._is_nesterov)
        momentum = state["momentum"]
        if not (self.round.lookahead and self.round.undelayed):
            take_step(params, update, momentum, lookahead=self.round.lookahead)
            return
        # Some ranges of the update arrive without delay, and are not extrapolated.
        for place, lookahead in lookahead_by_range(len(params), self.round.lookahead, self.round.undelayed):
            take_step(params[place], update[place], momentum[place], lookahead=lookahead)
