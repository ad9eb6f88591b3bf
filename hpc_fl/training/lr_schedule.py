"""The learning rate and momentum that a schedule gives at any of its steps.

A party gets a new optimiser in each round, and a resumed run has no scheduler state. Torch's own scheduler
therefore runs once, on a dummy optimiser, and its values are kept in a table.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, NamedTuple

import torch

from hpc_fl.errors import ModelError

_ROUNDING: Final = 1e-12
"""A decay to zero, such as LinearLR's, can end this far below it, and SCAFFOLD divides by the rate."""
_EXTENDING: Final = threading.Lock()
"""Held while a table grows. A background trainer shares the table with the main thread."""


class Scheduled(NamedTuple):
    """The values of one step. ``momentum`` is also Adam's beta1, and None unless the schedule cycles it."""

    lr: float
    momentum: float | None


class ScheduleTable:
    """The values of a schedule by its step, from 0.

    Args:
        optimizer: An optimiser of one dummy parameter.
        name: A class of ``torch.optim.lr_scheduler``, or "warmup_cosine".
        options: The arguments of the schedule.

    Raises:
        ModelError: If torch rejects the arguments.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, name: str, options: Mapping[str, Any]) -> None:
        self._optimizer = optimizer
        self._name = name
        self._values = list[Scheduled]()
        self._scheduler: torch.optim.lr_scheduler.LRScheduler
        try:
            if name == warmup_cosine.__name__:
                factor = partial(warmup_cosine, **options)
                self._scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
            else:
                self._scheduler = getattr(torch.optim.lr_scheduler, name)(optimizer, **options)
        except (TypeError, ValueError, LookupError, AttributeError, ArithmeticError) as error:
            raise ModelError(
                f"training.schedule: {name}({dict(options)}): {error}. Correct its arguments, which describe "
                "one parameter group from the first step on."
            ) from error
        self.steps: float = getattr(self._scheduler, "total_steps", options.get("total_steps", math.inf))
        """The number of steps that the schedule covers: infinity, unless it ends as OneCycleLR does."""
        self.cycles_momentum = bool(getattr(self._scheduler, "cycle_momentum", False))

    def __getitem__(self, step: int) -> Scheduled:
        with _EXTENDING:
            while len(self._values) <= step:
                self._values.append(self._advance())
        return self._values[step]

    def _advance(self) -> Scheduled:
        group = self._optimizer.param_groups[0]
        try:
            if self._values:
                self._optimizer.step(lambda: 0.0)  # Torch warns of a scheduler that steps first.
                self._scheduler.step()
            lr = float(group["lr"])
        except (TypeError, ValueError, LookupError, ArithmeticError) as error:
            raise ModelError(
                f"training.schedule: {self._name} fails at its step {len(self._values)} with {error!r}. "
                "Correct its arguments."
            ) from error
        if -_ROUNDING < lr < 0:
            lr = 0.0
        if not self.cycles_momentum:
            return Scheduled(lr, None)
        return Scheduled(lr, group["betas"][0] if "betas" in group else group["momentum"])


def warmup_cosine(step: int, *, total_steps: int, warmup: int = 0, floor: float = 0.0) -> float:
    """Return the learning-rate factor at ``step`` (from 0): linear warm-up, cosine decay to ``floor``."""
    if not 0 <= floor <= 1:
        raise ValueError(f"training.schedule.floor: got {floor}, expected a share of the rate from 0 to 1")
    if step < warmup:
        return (step + 1) / warmup
    progress = min(1.0, (step - warmup) / (total_steps - warmup))
    return floor + (1 - floor) * (1 + math.cos(math.pi * progress)) / 2
