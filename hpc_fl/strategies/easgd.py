"""Elastic averaging: each party keeps its own model, which is pulled towards the global model.

Zhang, Choromanska, LeCun: Deep learning with Elastic Averaging SGD, NeurIPS 2015, the synchronous algorithm.
With h the local learning rate, a = rho h, and x_i' the party's model after its local steps from x_i:

    x_i <- x_i' - a (x_i' - x)      x <- x + a sum_i (x_i' - x)
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from hpc_fl.core.state import PartyStates, State
from hpc_fl.exchange.delivery import Delivery
from hpc_fl.strategies.dual import WAY, OffsetStrategy
from hpc_fl.strategies.specs import EasgdSpec
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import Received, Trained


@dataclass(frozen=True)
class EASGD(EasgdSpec, OffsetStrategy):
    """Elastic averaging SGD.

    The state ``way`` (trainable,) is the offset of the global or a party's model from the initial model.

    Attributes:
        rho: The strength of the elastic pull.
    """

    paired: ClassVar[tuple[str, ...]] = ("update",)

    def start(
        self, params: Tensor, party_ids: Sequence[int], state: ServerState, parties: PartyStates
    ) -> Received:
        starts = []
        for party in party_ids:
            starts.append(params.clone())
            if party_state := parties.get(party):
                # Both offsets count from the initial model, so their difference is x_i - x.
                starts[-1][: len(state[WAY])] += party_state[WAY] - state[WAY]
        return starts

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        pull = self.rho * self.round.local_lr
        for party, update in zip(trained.party_ids, trained.update, strict=True):
            # ``update`` is x_i' - x, so the new x_i is x + (1 - a) update.
            parties[party] = {WAY: state[WAY] + (1 - pull) * update}
        return {"update": trained.update}

    def reconcile(self, before: State, delivery: Delivery, state: ServerState) -> dict[str, Tensor]:
        pull = self.rho * self.round.local_lr
        return {WAY: state[WAY] + delivery.reported["update"] - pull * delivery.applied["update"]}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        # ``update`` is the parties' mean, and the formula has their sum.
        pull = self.rho * self.round.local_lr * len(self.round.counted)
        params.add_(update, alpha=pull)
        state[WAY].add_(update, alpha=pull)
