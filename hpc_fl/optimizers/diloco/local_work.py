"""The summary of a round's optimiser steps, on which the safe settings of a codec depend."""

from typing import NamedTuple

from torch import Tensor


class LocalWork(NamedTuple):
    """A party's optimiser steps in one round.

    Attributes:
        steps: Their number.
        lr: The learning rate of the last one.
        is_sgd: Whether the optimiser is SGD. Any other one counts as adaptive.
        has_state: Whether it carries a state, such as momentum, from step to step.
    """

    steps: float = 0
    lr: float | Tensor = 0.0
    is_sgd: float = False
    has_state: float = False
