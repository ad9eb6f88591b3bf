"""Adaptive server optimisers: FedAdam, FedYogi, FedAdagrad.

Reddi, Charles, Zaheer, Garrett, Rush, Konecny, Kumar, McMahan: Adaptive Federated Optimization, ICLR 2021,
algorithm 2. With d the mean update, and v starting at tau^2:

    m <- beta1 m + (1 - beta1) d      v <- (each its own rule)      x <- x + lr * m / (sqrt(v) + tau)
"""

from abc import abstractmethod
from dataclasses import dataclass

import torch
from torch import Tensor

from hpc_fl.strategies.momentum import newest_share
from hpc_fl.strategies.specs import AdaptiveSpec, FedAdagradSpec, FedAdamSpec, FedYogiSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class _Adaptive(AdaptiveSpec, Strategy):
    """An adaptive server optimiser whose state is the moments ``m`` and ``v``, (trainable,) each."""

    def step_momentum(self) -> float:
        return self.beta1

    def init(self, trainable: int, device: torch.device) -> ServerState:
        return {
            "m": torch.zeros(trainable, dtype=torch.float32, device=device),
            "v": torch.full((trainable,), self.tau**2, dtype=torch.float32, device=device),
        }

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        m = state["m"]
        v = state["v"]
        m.lerp_(update, 1 - self.beta1)
        # Under the delay of error feedback, a share of the step follows the newest update instead of m.
        share = newest_share(self.round.lookahead, self.beta1)
        direction = m.lerp(update, share) if share else m
        self.second_moment(v, update.square_())
        params.addcdiv_(direction, v.sqrt().add_(self.tau), value=self.lr)

    @abstractmethod
    def second_moment(self, v: Tensor, square: Tensor) -> None:
        """Update the second moment ``v`` in place, given the squared mean update."""


class _Forgetting(_Adaptive):
    """An adaptive server optimiser whose second moment takes in 1 - ``beta2`` of each squared update."""

    beta2: float

    def step_gain(self, unsent: Tensor, weight: float, state: ServerState, share: float) -> Tensor | float:
        # The residual will enter the second moment as it arrives, which bounds the step that it causes.
        v = unsent.square_().mul_((1 - self.beta2) / weight**2).add_(state["v"])
        return v.sqrt_().add_(self.tau).reciprocal_().mul_(share * self.lr)


@dataclass(frozen=True)
class FedAdam(FedAdamSpec, _Forgetting):
    """Adam as the server optimiser, without bias correction: v <- beta2 v + (1 - beta2) d^2."""

    def second_moment(self, v: Tensor, square: Tensor) -> None:
        v.lerp_(square, 1 - self.beta2)


@dataclass(frozen=True)
class FedYogi(FedYogiSpec, _Forgetting):
    """Yogi as the server optimiser: v <- v - (1 - beta2) d^2 sign(v - d^2), so a large v decays slowly."""

    def second_moment(self, v: Tensor, square: Tensor) -> None:
        v.addcmul_(square, (v - square).sign_(), value=self.beta2 - 1)


@dataclass(frozen=True)
class FedAdagrad(FedAdagradSpec, _Adaptive):
    """Adagrad as the server optimiser: v <- v + d^2. The paper uses beta1 = 0."""

    def second_moment(self, v: Tensor, square: Tensor) -> None:
        v.add_(square)
