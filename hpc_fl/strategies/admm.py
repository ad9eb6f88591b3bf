"""Consensus ADMM: each party minimises its augmented Lagrangian around the global model.

Boyd, Parikh, Chu, Peleato, Eckstein: Distributed Optimization and Statistical Learning via the Alternating
Direction Method of Multipliers, 2011, section 7.1. Let s_i be the sum of party i's updates over all rounds, s
the sum of the global model's changes, and p_i the party's share of the total weight. The dual variable is y_i
= rho (s_i - s).

    local steps follow g + rho (x_i - x) + y_i
    x, s <- x, s + sum_i p_i (x_i - x)

With the lasso penalty l1 |x| (section 6.4), the new x is S(sum_i p_i (x_i + y_i / rho)), where S is soft
thresholding by l1 / rho, and s changes by the same amount as x. The state ``mean_way`` is sum_i p_i s_i.

Each record has the dual residual (section 3.3): rho times the norm of the global model's last change. It is
zero at the optimum.

An absent party's last contribution stays in the mean. ADMM therefore also converges with random cohorts
(Peng, Xu, Yan, Yin: ARock, SIAM J. Sci. Comput. 2016) and asynchronously (Zhang, Kwok: Asynchronous
Distributed ADMM for Consensus Optimization, ICML 2014). In that case x and s are those from which the party
started, and the fixed point is the optimum however often each party arrives.
"""

from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor
from torch.nn.functional import softshrink

from hpc_fl.core.norms import l2_norm
from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.dual import WAY, Dual, proximal_dual_hook
from hpc_fl.strategies.specs import AdmmSpec
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import StepHook

_RESIDUAL: Final = "dual_residual"
_MEAN: Final = "mean_way"


@dataclass(frozen=True)
class ADMM(AdmmSpec, Dual):
    """Consensus ADMM.

    Attributes:
        rho: The penalty parameter of the augmented Lagrangian.
        l1: The strength of the lasso penalty on all parameters.
    """

    from_start: ClassVar[bool] = True

    def init(self, trainable: int, device: torch.device) -> ServerState:
        lasso_state = {_MEAN: torch.zeros(trainable, dtype=torch.float32, device=device)} if self.l1 else {}
        return {
            **super().init(trainable, device),
            **lasso_state,
            _RESIDUAL: torch.zeros((), dtype=torch.float32, device=device),
        }

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        assert self.round.agreed is not None
        # The state ``way`` is s, so the global model x minus s is the initial model.
        return proximal_dual_hook(self.rho, parties, self.round.agreed[: len(state[WAY])] - state[WAY])

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        # The cohort's mean update times its share of all weight is sum_i p_i (x_i - x).
        move = update.mul_(self.round.share)
        if self.l1:
            state[_MEAN].add_(move)
            new_params = softshrink(params + state[_MEAN] - state[WAY], self.l1 / self.rho)
            move = new_params - params

        params.add_(move)
        state[WAY].add_(move)
        torch.mul(l2_norm(move), self.rho, out=state[_RESIDUAL])
