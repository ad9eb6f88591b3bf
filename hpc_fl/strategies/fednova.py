"""FedNova: updates are normalised by their number of local steps, which removes the bias of FedAvg.

Wang, Liu, Liang, Joshi, Poor: Tackling the Objective Inconsistency Problem in Heterogeneous Federated
Optimization, NeurIPS 2020. With a_i the steps of party i (with momentum, the effective number: see
:class:`hpc_fl.training.context.Round`) and p_i its share of the weight:

    m <- momentum * m + (sum_i p_i a_i) sum_i p_i (x_i - x) / a_i      x <- x + lr * m

Under a robust rule, the median of the a_i replaces their weighted mean, which one party could inflate.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median

from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.fedavgm import FedAvgM
from hpc_fl.strategies.specs import FedNovaSpec
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import Trained


@dataclass(frozen=True)
class FedNova(FedNovaSpec, FedAvgM):
    """Normalised averaging, for parties that take different numbers of local steps.

    Attributes:
        lr: The server learning rate.
        momentum: The server momentum.
    """

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        steps = [self.round.steps[party] or 1.0 for party in trained.party_ids]
        return {"update": trained.update.div_(trained.update.new_tensor(steps).unsqueeze(1))}

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        weights = self.round.weights
        steps = self.round.steps
        counted = self.round.counted
        if self.round.robust:
            typical_steps = median(steps[party] for party in counted)
        else:
            weighted_steps = sum(weights[party] * steps[party] for party in counted)
            typical_steps = weighted_steps / sum(weights[party] for party in counted)
        super().step(params, update.mul_(typical_steps), state)
