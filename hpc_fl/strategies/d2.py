"""Exact diffusion (D2): gossip that is not biased by non-IID data.

Yuan, Ying, Zhao, Sayed: Exact Diffusion for Distributed Optimization and Learning, part I, IEEE TSP 2019,
equations 20 to 22; Tang, Lian, Yan, Zhang, Liu: D2: Decentralized Training over Decentralized Data, ICML
2018. With u_i the local update, psi_i the previous round's psi_i' (initially x_i), and W symmetric:

    psi_i' = x_i + u_i      x_i <- sum_j w'_ij (psi_j' + x_j - psi_j)      W' = (I + W) / 2

The corrections x_i - psi_i must sum to zero over the parties, and nothing restores that sum. Rounding errors
of the mixing would accumulate in it and move the models off the optimum, faster at small learning rates.
Therefore only the high mantissa bits of a model are mixed, few enough that their products with the weights of
:func:`hpc_fl.gossip.topology.weights.lazy` are exact. The party adds its low bits back afterwards.
"""

from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.strategies.decentralised import Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import D2Spec

_BEFORE: Final = "psi"
_REST: Final = "rest"
_LOW_BITS: Final = 9
"""The number of low mantissa bits that are not mixed: as many as the weights of a low-degree graph need."""


@dataclass(frozen=True)
class D2(D2Spec, Decentralised):
    """Exact diffusion (D2) over an undirected topology.

    Each party stores ``psi`` (n,), its model after its last local training, and during the mixing also
    ``rest`` (n,), the low bits that are not mixed.
    """

    sums_mixing: ClassVar[bool] = True

    def init(self, own: Own) -> None:
        own.kept[_BEFORE] = own.model.clone()

    def parties_gone(self, own: Own) -> None:
        own.kept[_BEFORE].copy_(own.model)

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        model = own.model
        psi = own.kept[_BEFORE]
        correction = model - psi

        # The buffer of psi briefly holds the value to mix, x + u + correction, and ends as x + u.
        torch.add(model, local.update, out=psi).add_(correction)
        model.copy_(_clear_low_bits(psi))
        own.kept[_REST] = psi - model
        psi.sub_(correction)

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        own.model.add_(own.kept.pop(_REST))


def _clear_low_bits(x: Tensor) -> Tensor:
    int_dtype = torch.int32 if x.dtype == torch.float32 else torch.int64
    return x.view(int_dtype).bitwise_and(-(1 << _LOW_BITS)).view(x.dtype)
