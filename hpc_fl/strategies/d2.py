"""Exact diffusion, D2: gossip that parties with different data do not bias.

Yuan, Ying, Zhao, Sayed: Exact Diffusion for Distributed Optimization and Learning, part I, IEEE TSP 2019,
equations 20 to 22; Tang, Lian, Yan, Zhang, Liu: D2: Decentralized Training over Decentralized Data, ICML
2018. With u_i what the local work adds to x_i, psi_i that of the round before (x_i at first), W symmetric:

    psi_i' = x_i + u_i      x_i <- sum_j w'_ij (psi_j' + x_j - psi_j)      W' = (I + W) / 2

The corrections x_i - psi_i sum to zero over the parties, and nothing brings them back to it: were what the
mixing rounds off added to them in every round, the models would drift from the optimum, the faster the
smaller the learning rate. So only the upper bits of a model are mixed, and the party adds the others to what
it gets back: few enough for products with the weights of :func:`hpc_fl.topology.weights.lazy` to be exact.
"""

from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.strategies.decentralised import Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import D2Spec

_BEFORE: Final = "psi"
_REST: Final = "rest"
_LOWER: Final = 9
"""Bits of a model that stay with its party: as many as weights take over graphs of a small degree."""


@dataclass(frozen=True)
class D2(D2Spec, Decentralised):
    """Kept: ``psi`` (n,), the party's model as its last local work left it; while models are mixed, ``rest``
    (n,) besides: what is not mixed.
    """

    lazy: ClassVar[bool] = True

    def init(self, own: Own) -> None:
        own.kept[_BEFORE] = own.model.clone()

    def parties_gone(self, own: Own) -> None:
        own.kept[_BEFORE].copy_(own.model)

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        model, before = own.model, own.kept[_BEFORE]
        correction = model - before
        torch.add(model, local.update, out=before).add_(correction)
        model.copy_(_upper(before))
        own.kept[_REST] = before - model
        before.sub_(correction)

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        own.model.add_(own.kept.pop(_REST))


def _upper(x: Tensor) -> Tensor:
    """x without its lower bits."""
    bits = torch.int32 if x.dtype == torch.float32 else torch.int64
    return x.view(bits).bitwise_and(-(1 << _LOWER)).view(x.dtype)
