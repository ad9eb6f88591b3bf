"""Observes the script's optimiser steps, because the safe settings of a codec depend on them."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from threading import Lock
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook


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


class StepWatch:
    """Notes the steps of any optimiser of these ``parameters``, in ``work``, for as long as it lives."""

    _all: ClassVar[tuple[weakref.ref[StepWatch], ...]] = ()
    _lock: ClassVar = Lock()

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._ids, self.work = set(map(id, parameters)), LocalWork()
        # One hook serves all watches and stays, because torch's hooks must not change while a step runs them.
        with self._lock:
            if not self._all:
                register_optimizer_step_post_hook(StepWatch._note_in_all)
            StepWatch._all = (*(one for one in self._all if one()), weakref.ref(self))

    @classmethod
    def _note_in_all(cls, optimizer: Optimizer, *_: object) -> None:
        for reference in cls._all:
            if (watch := reference()) is not None:
                watch.note(optimizer)

    def note(self, optimizer: Optimizer) -> None:
        """Count a step, unless ``optimizer`` belongs to another model."""
        for group in optimizer.param_groups:
            if not self._ids.isdisjoint(map(id, group["params"])):
                kind = isinstance(optimizer, SGD), bool(optimizer.state)
                self.work = LocalWork(self.work.steps + 1, group.get("lr") or 0.0, *kind)
                return

    def state(self) -> Tensor:
        """Return ``work`` as a vector."""
        return torch.tensor([float(one) for one in self.work], dtype=torch.float64, device="cpu")
