"""DiLoCo: many local steps with a persistent local optimiser, then an outer step with Nesterov momentum.

Douillard, Feng, Rusu, Chhaparia, Donchev, Kuncoro, Ranzato, Szlam, Shen: DiLoCo: Distributed
Low-Communication Training of Language Models, 2023, algorithm 1. With u the mean update, which is the
negative of the paper's outer gradient:

    m <- momentum m + u;   x <- x + lr (u + momentum m),   without ``nesterov`` x <- x + lr m
"""

from dataclasses import dataclass

from hpc_fl.strategies.fedavgm import FedAvgM
from hpc_fl.strategies.specs import DiLoCoSpec


@dataclass(frozen=True)
class DiLoCo(DiLoCoSpec, FedAvgM):
    """DiLoCo's outer optimiser. The server state is ``momentum`` (trainable,).

    Attributes:
        lr: The outer learning rate.
        momentum: The outer momentum.
        nesterov: Whether the momentum is Nesterov's.
        fragments: For Streaming DiLoCo, the number of parts in which the model is sent during a round.
        delay: The number of local steps between sending a fragment and applying its result.
        blend: The weight of a party's own values when a result is merged into its model.
    """

    @property
    def _is_nesterov(self) -> bool:
        return self.nesterov
