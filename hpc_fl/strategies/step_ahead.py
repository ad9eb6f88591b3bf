"""Step-ahead error feedback: local training starts a little ahead of the global model.

A party that starts from the global model x does not see what its rank has yet to send, so it learns the same
change again and again. It starts from here instead, and its update is measured from there:

    x + 0.15 G e

e is the rank's residual in units of an update, and G is how far the server will move the model for one such
unit. Nothing is dropped. SA-PEF: Step-Ahead Partial Error Feedback for Efficient Federated Learning, arXiv
2601.20738.
"""

from typing import Final

from torch import Tensor

from hpc_fl.strategies.strategy import ServerState, Strategy

_SHARE: Final = 0.15
"""A share of 1 is far worse on non-IID data, and 0.05 too little."""
_MOST_SHIFT: Final = 1.5
"""Local training may undo the whole shift. Beyond twice the residual, that would make the residual grow."""


def write_shift(out: Tensor, unsent: Tensor, weight: float, strategy: Strategy, state: ServerState) -> None:
    """Write 0.15 G e to ``out``. e is the residual ``unsent`` over its rank's share of the ``weight``."""
    gain = strategy.step_gain(out.copy_(unsent), weight, state, _SHARE)
    if isinstance(gain, Tensor):
        out.copy_(gain).clamp_(max=_MOST_SHIFT).mul_(unsent).div_(weight)
    else:
        out.mul_(min(gain, _MOST_SHIFT) / weight)
