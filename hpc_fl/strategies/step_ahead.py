"""Step-ahead error feedback: local training starts a little ahead of the global model.

A party that starts from the global model x does not see what its rank has yet to send, so it learns the same
change again and again. It starts from here instead, and its update is measured from there:

    x + min(0.15 G, 1.5) e

e is the rank's residual in units of an update, and G is how far the server will move the model for one such
unit. Nothing is dropped. SA-PEF: Step-Ahead Partial Error Feedback for Efficient Federated Learning, arXiv
2601.20738.
"""

from typing import Final, NamedTuple

from torch import Tensor

from hpc_fl.strategies.strategy import ServerState, Strategy


class Shift(NamedTuple):
    """The start's distance in residuals: a ``share`` of the server's gain, but no more than ``most``."""

    share: float
    most: float


USUAL_SHIFT: Final = Shift(share=0.15, most=1.5)
"""A share of 1 is far worse on non-IID data, and 0.05 too little. Local training may undo the whole shift.
Beyond twice the residual, that would make the residual grow.
"""
LONG_SHIFT: Final = Shift(share=0.3, most=1.5)
"""For DiLoCo with an adaptive local optimiser under rotated 1-bit, whose short runs lose several points with
the usual shift. DiLoCo's default gain of 7 reaches the bound.
"""


def write_shift(
    out: Tensor,
    unsent: Tensor,
    weight: float,
    strategy: Strategy,
    state: ServerState,
    shift: Shift = USUAL_SHIFT,
) -> None:
    """Write the offset of a party's start from the global model to ``out``.

    The offset is min(``shift.share`` G, ``shift.most``) e, with the server's gain G and e = unsent / weight.
    ``unsent`` is the rank's residual, and ``weight`` is the rank's share of the weight.
    """
    gain = strategy.step_gain(out.copy_(unsent), weight, state, shift.share)
    if isinstance(gain, Tensor):
        out.copy_(gain).clamp_(max=shift.most).mul_(unsent).div_(weight)
    else:
        out.mul_(min(gain, shift.most) / weight)
