"""Warnings of scripts that train as expected under plain DDP, but not with compressed gradients."""

import warnings
from collections import deque
from collections.abc import Collection, Sequence
from typing import Final

from torch import nn
from torch.optim import LBFGS, Optimizer

from hpc_fl.ddp.steps import observe_steps

_WINDOW: Final = 50
_MOST_DROPPED: Final = 8
_MOST_DROPPED_WHEN_SCALED: Final = 40
"""A GradScaler causes overflows until it has found its scale, which it halves each time from 2^16 or more."""


class UseWatch:
    """Issues each of its warnings once.

    Args:
        parameters: The parameters whose gradients are compressed.
    """

    def __init__(self, parameters: Collection[nn.Parameter]) -> None:
        self.parameters = parameters
        self._dropped: deque[bool] = deque(maxlen=_WINDOW)
        self._warned: set[str] = set()
        observe_steps(self)

    def after_exchange(self, *, dropped: bool, is_scaled: bool) -> None:
        """Warn if exchanges keep being ``dropped`` because a gradient is not finite."""
        self._dropped.append(dropped)
        if (count := sum(self._dropped)) >= (_MOST_DROPPED_WHEN_SCALED if is_scaled else _MOST_DROPPED):
            self._warn(
                "dropped",
                f"{count} of the last {len(self._dropped)} gradient exchanges were dropped, because some "
                "gradient was not finite. All gradients then become NaN, so after nan_to_num the model does "
                "not train at all. Find the cause with torch.autograd.detect_anomaly(), or clean each "
                "gradient before the exchange: parameter.register_hook(torch.nan_to_num).",
            )

    def check_optimizer(self, given: object) -> None:
        """Warn if ``given`` is LBFGS, a wrapper of it, or a list that holds one of these."""
        listed = given if isinstance(given, Sequence) else [given]
        if any(isinstance(getattr(one, "optimizer", one), LBFGS) for one in listed):
            self._warn(
                "LBFGS",
                "LBFGS estimates the curvature from differences of gradients, which compression makes noisy. "
                "A precise fit can end at many times the loss. Compare with an uncompressed run, or leave "
                "compress out.",
            )

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Check an optimiser that the script has not passed to ``compress``."""
        self.check_optimizer(optimizer)

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Do nothing."""

    def _warn(self, topic: str, message: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            warnings.warn(f"ddp.compress: {message}", RuntimeWarning, stacklevel=3)
