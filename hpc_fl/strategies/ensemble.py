"""An ensemble of the parties' models, which are never averaged.

Sun, Chen, Bian, Liu, Liu: Ensemble-Compression: A New Method for Parallel Training of Deep Neural Networks,
ECML PKDD 2017. Losses are convex in a model's outputs but not in its parameters. The mean of the outputs is
therefore never worse than the average model, whereas the mean of the parameters can be.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from hpc_fl.strategies.specs import EnsembleSpec
from hpc_fl.strategies.strategy import ServerState, Strategy


@dataclass(frozen=True)
class Ensemble(EnsembleSpec, Strategy):
    """Trains one independent model per party and predicts with all of them. No updates are sent.

    Attributes:
        combine: Whether the members' outputs are averaged (``mean``) or each member has a ``vote``.
    """

    personal: ClassVar[tuple[str, ...]] = ("*",)

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        """Do nothing, because no parameter is shared."""
