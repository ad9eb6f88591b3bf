"""Stochastic gradient push: gossip over directed graphs, unbiased by push-sum.

Assran, Loizou, Ballas, Rabbat: Stochastic Gradient Push for Distributed Deep Learning, ICML 2019, algorithm
1; push-sum: Kempe, Dobra, Gehrke, FOCS 2003. With P column-stochastic, m_i a party's mass (1 at first), z_i
its model, u_i its local update:

    x_i = m_i z_i + u_i      x_i <- sum_j p_ij x_j      m_i <- sum_j p_ij m_j      z_i <- x_i / m_i
"""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from hpc_fl.strategies.decentralised import MASS, Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.specs import SgpSpec


@dataclass(frozen=True)
class SGP(SgpSpec, Decentralised):
    """Stochastic gradient push (push-sum) for directed graphs.

    A party's model buffer holds the de-biased z, and holds the numerator x only during the mixing.
    """

    needs_exact_mean = False

    def travels(self, n: int) -> Mapping[str, int]:
        return {MASS: 1}

    def init(self, own: Own) -> None:
        own.mixed[MASS].fill_(1.0)

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        own.model.mul_(self.mass(own)).add_(local.update)

    def mass(self, own: Own) -> float:
        return own.mixed[MASS].item()

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        own.model.div_(self.mass(own))
