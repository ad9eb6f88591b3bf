"""FedAsync: each arrival pulls the global model towards its own, with a discount for staleness.

Xie, Koyejo, Gupta: Asynchronous Federated Optimization, 2019, algorithm 1. x <- x + alpha s(a) (x_i - x),
where a is the staleness.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.specs import FedAsyncSpec
from hpc_fl.strategies.strategy import ServerState, Strategy
from hpc_fl.training.executor import Trained

STALENESS_DISCOUNTS: Final[Mapping[str, Callable[[int], float]]] = {
    "constant": lambda _: 1.0,
    "hinge": lambda age: 1.0 if age <= 4 else 1 / (0.5 * (age - 4) + 1),
    "polynomial": lambda age: (age + 1) ** -0.5,
}
"""The discount s for each value of ``staleness``, as a function of model versions (section 5.2)."""


@dataclass(frozen=True)
class FedAsync(FedAsyncSpec, Strategy):
    """FedAsync, in which every arriving update makes a new version of the global model.

    Attributes:
        alpha: The mixing weight of an update with staleness 0.
        staleness: The staleness discount: ``constant``, ``hinge`` or ``polynomial``.
    """

    def discount(self, staleness: int) -> float:
        return STALENESS_DISCOUNTS[self.staleness](staleness)

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        discounts = [self.discount(self.round.ages[party]) for party in trained.party_ids]
        return {"update": trained.update * trained.update.new_tensor(discounts)[:, None]}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        params.add_(update, alpha=self.alpha)
