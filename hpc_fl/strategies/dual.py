"""The dual variables of FedDyn and ADMM, which accumulate each party's updates."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.core.state import PartyStates, State
from hpc_fl.exchange.delivery import Delivery
from hpc_fl.strategies.strategy import ServerState, Strategy
from hpc_fl.training.executor import GradientHook, StepHook, Trained

WAY: Final = "way"


@dataclass(frozen=True)
class OffsetStrategy(Strategy):
    """A strategy with the server state ``way`` (trainable,), which starts at zero."""

    def init(self, trainable: int, device: torch.device) -> ServerState:
        return {WAY: torch.zeros(trainable, dtype=torch.float32, device=device)}


@dataclass(frozen=True)
class Dual(OffsetStrategy):
    """Each party holds ``way`` (trainable,), the sum s_i of its applied updates. The server's is s."""

    paired: ClassVar[tuple[str, ...]] = ("update",)

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        for party, update in zip(trained.party_ids, trained.update, strict=True):
            party_state = parties.setdefault(party, {})
            party_state[WAY] = update + party_state[WAY] if party_state else update.clone()
        return {"update": trained.update}

    def reconcile(self, before: State, delivery: Delivery, state: ServerState) -> dict[str, Tensor]:
        applied = delivery.applied["update"]
        return {WAY: applied + before[WAY] if before else applied}


def proximal_dual_hook(strength: float, parties: PartyStates, origin: Tensor | None = None) -> StepHook:
    """Return the hook that makes local steps follow g + strength (x_i - x + s_i - s).

    g is the gradient, x_i the party's model, and s_i the sum of its earlier updates. x is the global model
    that the party started from, and s is x minus ``origin``, or 0 without one.
    """

    def correct(party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        grads.add_(params - received, alpha=strength)
        if origin is not None:
            grads.sub_(received - origin, alpha=strength)
        for party, row in zip(party_ids, grads, strict=True):
            if party_state := parties.get(party):
                row.add_(party_state[WAY], alpha=strength)

    return GradientHook(correct)
