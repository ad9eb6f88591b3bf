"""FedDyn: dynamic regularisation aligns each party's local optimum with the global one.

Acar, Zhao, Matas Navarro, Mattina, Whatmough, Saligrama: Federated Learning Based on Dynamic Regularization,
ICLR 2021, algorithm 1. With s_i the sum of party i's updates over all rounds, s their weighted sum (the
paper keeps -alpha s_i and -alpha s), and p_i the party's share of all parties' weight:

    local steps follow g + alpha (x_i - x + s_i)
    s <- s + sum_i p_i (x_i - x)      x <- x + mean of x_i - x + s

Under a sparse codec, only the elements that some party has sent take the step. Otherwise an element would
move by the same s in every round until it is sent again, which diverges.
"""

from dataclasses import dataclass

from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.dual import WAY, Dual, proximal_dual_hook
from hpc_fl.strategies.specs import FedDynSpec
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import StepHook


@dataclass(frozen=True)
class FedDyn(FedDynSpec, Dual):
    """Federated learning with dynamic regularisation.

    Attributes:
        alpha: The strength of the regulariser.
    """

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        return proximal_dual_hook(self.alpha, parties)

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        state[WAY].add_(update, alpha=self.round.share)
        params.add_(update)
        if self.round.sparse:
            params.add_(state[WAY].masked_fill(update == 0, 0))
        else:
            params.add_(state[WAY])
