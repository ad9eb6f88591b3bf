"""The correction of a server optimiser for the delay with which error feedback delivers an update."""

from typing import Final

from hpc_fl.strategies.diloco import DiLoCo
from hpc_fl.strategies.fedavgm import FedAvgM
from hpc_fl.strategies.momentum import stable_lookahead
from hpc_fl.strategies.strategy import Strategy

_LOOKAHEAD: Final = 2.0
"""In rounds. Less leaves DiLoCo with local Adam oscillating, and more cost FedAvgM accuracy."""


def has_momentum(strategy: Strategy) -> bool:
    """Return whether the server step has momentum, which a delay can drive into an oscillation."""
    return bool(getattr(strategy, "momentum", 0) or getattr(strategy, "beta1", 0))


def lookahead_of(strategy: Strategy, *, is_bounded: bool) -> float:
    """Return the rounds by which the server step should extrapolate under a coarse codec.

    Args:
        strategy: The server optimiser.
        is_bounded: Whether the codec is 1-bit, which delays nearly every element, and the local optimiser is
            adaptive, which bounds its steps. No element then limits the lookahead.
    """
    if is_bounded or not isinstance(strategy, FedAvgM):
        return _LOOKAHEAD
    nesterov = isinstance(strategy, DiLoCo) and strategy.nesterov
    return min(_LOOKAHEAD, stable_lookahead(strategy.lr, strategy.momentum, nesterov=nesterov))
