"""SCAFFOLD: control variates correct the drift of each party's local steps.

Karimireddy, Kale, Mohri, Reddi, Stich, Suresh: SCAFFOLD: Stochastic Controlled Averaging for Federated
Learning, ICML 2020, algorithm 1. Local steps follow g - c_i + c. With K_i steps (with momentum, the effective
number: see :class:`hpc_fl.training.context.Round`) at rate h, and p_i the party's share of all weight:

    d_i = (x - x_i) / (K_i h) - c      c_i <- c_i + d_i
    x <- x + lr * mean of x_i - x      c <- c + sum_i p_i d_i

If the exchange alters d_i, both sides add the altered value, so c remains sum_i p_i c_i.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.core.state import PartyStates, State
from hpc_fl.exchange.delivery import Delivery
from hpc_fl.strategies.fedavg import FedAvg
from hpc_fl.strategies.specs import ScaffoldSpec
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import GradientHook, StepHook, Trained

_VARIATE: Final = "variate"


@dataclass(frozen=True)
class Scaffold(ScaffoldSpec, FedAvg):
    """SCAFFOLD, which corrects client drift with control variates and sends twice the bytes of FedAvg.

    The server and each party hold a ``variate`` (trainable,), c and c_i, which start at zero.

    Attributes:
        option: The paper's rule for the new c_i. 1 takes the party's full gradient at the global model, which
            needs another pass over its samples. 2 estimates it from the update, and needs local SGD. None
            chooses 2 where that is possible.
        optimizer: The name of the local optimiser.
    """

    travels: ClassVar[tuple[str, ...]] = ("update", _VARIATE)
    paired: ClassVar[tuple[str, ...]] = (_VARIATE,)
    optimizer: str = "SGD"

    @property
    def whole_gradient(self) -> bool:
        return self.option == 1 or (self.option is None and self.optimizer != "SGD")

    def init(self, trainable: int, device: torch.device) -> ServerState:
        return {_VARIATE: torch.zeros(trainable, dtype=torch.float32, device=device)}

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        server_variate = state[_VARIATE]

        def control(party_ids: Sequence[int], _: Tensor, grads: Tensor, __: Tensor) -> None:
            grads.add_(server_variate)
            for party, row in zip(party_ids, grads, strict=True):
                if party_state := parties.get(party):
                    row.sub_(party_state[_VARIATE])

        return GradientHook(control)

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        # Each row of ``change`` is a party's d_i.
        change = torch.empty_like(trained.update)
        for party, update, row in zip(trained.party_ids, trained.update, change, strict=True):
            old_variate = parties.get(party, {}).get(_VARIATE, torch.zeros_like(update))
            if self.whole_gradient:  # The new c_i is the full gradient. Without one, c_i stays.
                torch.sub(trained.gradients.get(party, old_variate), old_variate, out=row)
            elif step_length := self.round.step_length(party):
                torch.div(update, -step_length, out=row).sub_(state[_VARIATE])
            else:  # At learning rate 0 the update says nothing about the gradient.
                row.zero_()
            parties[party] = {_VARIATE: old_variate + row}
        return {"update": trained.update, _VARIATE: change}

    def reconcile(self, before: State, delivery: Delivery, state: ServerState) -> dict[str, Tensor]:
        applied = delivery.applied[_VARIATE]
        return {_VARIATE: before[_VARIATE] + applied if before else applied}

    def apply(
        self, params: Tensor, mixed: Mapping[str, Tensor], state: ServerState, trainable: int | None = None
    ) -> None:
        super().apply(params, mixed, state)
        state[_VARIATE].add_(mixed[_VARIATE], alpha=self.round.share)
