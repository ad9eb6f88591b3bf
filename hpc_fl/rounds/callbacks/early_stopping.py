"""Early stopping, when a target score is reached or the scores no longer improve."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf, isfinite
from typing import Any, Final

from hpc_fl.config.schema import Stop
from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.rounds.callbacks.base import Callback
from hpc_fl.training.evaluate import Scores

_SIGNS: Final = {"accuracy": 1, "loss": -1}
"""For each score, 1 if higher is better and -1 otherwise."""


@dataclass(eq=False)
class EarlyStopping(Callback):
    """Ends a run according to its evaluations. All ranks see the same scores and so stop together.

    Patience watches the accuracy. It watches the loss for regression, and where ``stop`` names only a loss.

    Attributes:
        stop: The targets and the patience.
        classifies: Whether the task has an accuracy.
        last: The finite scores of the last evaluation.
        best: The best scores so far.
        idle: The number of consecutive evaluations without an improvement.

    Raises:
        ConfigError: If ``stop`` names an accuracy for a task that has none.
    """

    stop: Stop
    classifies: bool
    last: dict[str, float] = field(default_factory=dict)
    best: dict[str, float] = field(default_factory=dict)
    idle: int = 0

    def __post_init__(self) -> None:
        if self.stop.accuracy is not None and not self.classifies:
            raise ConfigError(
                f"stop.accuracy: got {self.stop.accuracy} for a task without accuracy; expected stop.loss"
            )
        by_loss = self.stop.loss is not None and self.stop.accuracy is None
        self._watched = "accuracy" if self.classifies and not by_loss else "loss"

    def after_evaluation(self, scores: Scores) -> None:
        found = {"accuracy": scores.accuracy, "loss": scores.loss}
        self.last = {name: value for name, value in found.items() if value is not None and isfinite(value)}
        better = {
            name: value
            for name, value in self.last.items()
            if _SIGNS[name] * value > _SIGNS[name] * self.best.get(name, -inf * _SIGNS[name])
        }
        self.idle = 0 if self._watched in better else self.idle + 1
        self.best |= better

    def stop_reason(self) -> str | None:
        for name, value in self.last.items():
            target = getattr(self.stop, name)
            if target is not None and _SIGNS[name] * value >= _SIGNS[name] * target:
                return f"{name} {value:.4f} reached"
        if self.stop.patience is not None and self.idle >= self.stop.patience:
            return f"evaluations without a better {self._watched}: {self.idle}"
        return None

    def checkpoint_meta(self) -> Mapping[str, Any]:
        return {"goal": {"last": self.last, "best": self.best, "idle": self.idle}}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        state = meta.get("goal", {"last": {}, "best": {}, "idle": 0})
        types = {"last": dict, "best": dict, "idle": int}
        if not isinstance(state, dict) or not all(isinstance(state.get(k), v) for k, v in types.items()):
            raise CheckpointError(
                f"the checkpoint is damaged: it has goal={state!r}. Remove it to resume from the one before."
            )
        self.last, self.best, self.idle = state["last"], state["best"], state["idle"]
