"""FedProx: federated averaging with a proximal term in each party's loss.

Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith: Federated Optimization in Heterogeneous Networks, MLSys 2020,
algorithm 2. Party i minimises its loss plus mu/2 ||x_i - x||^2: its local steps follow g + mu (x_i - x).
"""

from dataclasses import dataclass

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.fedavg import FedAvg
from hpc_fl.strategies.specs import FedProxSpec
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import GradientHook, StepHook


@dataclass(frozen=True)
class FedProx(FedProxSpec, FedAvg):
    """FedAvg with a proximal term that keeps local models near the global model.

    Attributes:
        mu: The strength of the term. With 0, the result is bitwise identical to FedAvg's.
    """

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        if not self.mu:
            return None
        return GradientHook(lambda _, params, grads, received: grads.add_(params - received, alpha=self.mu))
