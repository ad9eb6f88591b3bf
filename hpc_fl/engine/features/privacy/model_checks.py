"""Checks the model of a run with noise before each update is sent, and before the model is saved."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.privacy.model_guard import ModelGuard
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.executor import Trained


@dataclass(frozen=True)
class ModelChecks(Callback):
    """Calls the guard after training and evaluation. It must precede the accountant among the callbacks.

    Args:
        guard: The guard of the main thread's model.
        checks_updates: Whether each update is checked here. The executor of DP-SGD checks its own.
        reset_params: Recomputes the final model, in a mode that takes it from the evaluated module.
    """

    guard: ModelGuard
    checks_updates: bool
    reset_params: Callable[[], object] = lambda: None

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        if self.checks_updates:
            self.guard.check()

    def after_evaluation(self, scores: Scores) -> None:
        self.guard.check()

    on_interrupt = after_evaluation

    def checkpoint_meta(self) -> Mapping[str, Any]:
        self.guard.check()
        return {}

    def after_run(self) -> None:
        self.reset_params()
        self.guard.check()
