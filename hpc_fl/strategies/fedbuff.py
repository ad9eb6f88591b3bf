"""FedBuff: buffered asynchronous aggregation, with a server step after every ``buffer`` arrivals.

Nguyen, Malik, Zhan, Yousefpour, Rabbat, Malek, Huba: Federated Learning with Buffered Asynchronous
Aggregation, AISTATS 2022, algorithm 1. With u_i party i's update of the version x_start that it started from,
a_i its staleness, and s the staleness discount:

    x <- x + lr * mean of s(a_i) u_i

Delay compensation (Zheng, Meng, Wang, Chen, Yu, Ma, Liu: Asynchronous Stochastic Gradient Descent with Delay
Compensation, ICML 2017) extrapolates the gradient g_i that u_i represents to the current model. It uses g_i +
``compensate`` * g_i^2 (x - x_start), element by element.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.fedasync import STALENESS_DISCOUNTS
from hpc_fl.strategies.specs import FedBuffSpec
from hpc_fl.strategies.strategy import ServerState, Strategy
from hpc_fl.training.executor import Trained


@dataclass(frozen=True)
class FedBuff(FedBuffSpec, Strategy):
    """Buffered asynchronous aggregation.

    Attributes:
        buffer: The number of arrivals per server step.
        lr: The server learning rate.
        staleness: The staleness discount: ``constant``, ``hinge`` or ``polynomial``.
        compensate: The strength of delay compensation. 0 turns it off.
    """

    from_start: ClassVar[bool] = True

    def discount(self, staleness: int) -> float:
        return STALENESS_DISCOUNTS[self.staleness](staleness)

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        for party, update in zip(trained.party_ids, trained.update, strict=True):
            if self.compensate and party in trained.behind:
                # The update stands for the gradient -update / step_length, and ``behind`` is x - x_start.
                step_length = self.round.step_length(party)
                if step_length:
                    factor = -self.compensate / step_length
                    update.addcmul_(update.square(), trained.behind[party], value=factor)
            update.mul_(self.discount(self.round.ages[party]))
        return {"update": trained.update}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        params.add_(update, alpha=self.lr)
