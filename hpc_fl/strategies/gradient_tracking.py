"""Gradient tracking: every party follows an estimate of all parties' mean gradient.

Di Lorenzo, Scutari: NEXT, IEEE TSIPN 2016; Nedic, Olshevsky, Shi: Achieving Geometric Convergence for
Distributed Optimization over Time-Varying Graphs, SIAM J. Optim. 2017; with local steps: Liu, Lin, Koloskova,
Stich: Decentralized Gradient Tracking with Local Steps, 2023 (K-GT). Local steps follow g + c_i. With G_i the
mean of the round's local gradients g, and u_i the local update:

    x_i <- sum_j w_ij (x_j + u_j)      y_i = G_i + c_i      c_i <- sum_j w_ij y_j - G_i

The corrections c_i sum to zero over the parties, as they do at first.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.decentralised import Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import GradientTrackingSpec
from hpc_fl.training.executor import GradientHook, StepHook

_TRACKER: Final = "tracker"
_CORRECTION: Final = "correction"
_GRADIENTS: Final = "gradients"
_STEPS: Final = "steps"


@dataclass(frozen=True)
class GradientTracking(GradientTrackingSpec, Decentralised):
    """Gradient tracking, which mixes a ``tracker`` (y) as well as the model and so sends twice the bytes.

    Each party stores its ``correction`` (c), the running mean ``gradients`` of the round's local gradients,
    and their number ``steps``.
    """

    host_state: ClassVar[tuple[str, ...]] = (_STEPS,)
    needs_exact_mean = False
    tracks_gradients = True

    def travels(self, n: int) -> Mapping[str, int]:
        return {_TRACKER: n}

    def init(self, own: Own) -> None:
        own.kept[_CORRECTION] = torch.zeros_like(own.model)
        own.kept[_GRADIENTS] = torch.zeros_like(own.model)
        own.kept[_STEPS] = torch.zeros(1, dtype=torch.float32)

    def parties_gone(self, own: Own) -> None:
        own.kept[_CORRECTION].zero_()  # the remaining parties' corrections must sum to zero

    def hook(self, kept: PartyStates) -> StepHook | None:
        def correct(party_ids: Sequence[int], _: Tensor, grads: Tensor, __: Tensor) -> None:
            for party, row in zip(party_ids, grads, strict=True):
                party_state = kept[party]
                party_state[_STEPS] += 1
                party_state[_GRADIENTS].lerp_(row, 1.0 / party_state[_STEPS].item())  # a running mean
                row.add_(party_state[_CORRECTION])

        return GradientHook(correct)

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        own.model.add_(local.update)
        mean_gradient = own.kept[_GRADIENTS]
        if not local.sound:
            mean_gradient.zero_()
        torch.add(mean_gradient, own.kept[_CORRECTION], out=own.mixed[_TRACKER])

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        torch.sub(own.mixed[_TRACKER], own.kept[_GRADIENTS], out=own.kept[_CORRECTION])
        own.kept[_GRADIENTS].zero_()
        own.kept[_STEPS].zero_()
