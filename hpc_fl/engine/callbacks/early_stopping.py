"""Early stopping, when a target score is reached or the scores no longer improve."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf, isfinite
from typing import Any

from hpc_fl.config.schema import Stop
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rounds.monitor import Monitor
from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.training.evaluation.evaluate import Scores


@dataclass(eq=False)
class EarlyStopping(Callback):
    """Ends a run according to its evaluations. All ranks see the same scores and so stop together.

    Patience watches the monitored score. By default that is the accuracy, or the loss for regression and
    where ``stop`` names only a loss. Without a monitor, a new lowest loss is an improvement too, because the
    accuracy of a model that still predicts only the largest class does not move.

    Attributes:
        stop: The targets and the patience.
        classifies: Whether the task has an accuracy.
        monitor: The score that ``evaluate.monitor`` names, if any.
        own_models: Whether the accuracy and the loss are those of the parties' own models.
        default: The score of a task with an accuracy to watch, if neither ``monitor`` nor a target names one.
        last: The finite scores of the last evaluation.
        best: The best scores so far.
        idle: The number of consecutive evaluations without an improvement.
        sampled: The names of the last evaluation's scores that come from a sample.

    Raises:
        ConfigError: If ``stop`` names an accuracy for a task that has none, or a score without a monitor.
    """

    stop: Stop
    classifies: bool
    monitor: Monitor | None = None
    own_models: bool = field(default=False, kw_only=True)
    default: str = field(default="accuracy", kw_only=True)
    last: dict[str, float] = field(default_factory=dict)
    best: dict[str, float] = field(default_factory=dict)
    idle: int = 0
    sampled: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.stop.accuracy is not None and not self.classifies:
            raise ConfigError(
                f"stop.accuracy: got {self.stop.accuracy} for a task without accuracy; expected stop.loss"
            )
        if self.stop.score is not None and self.monitor is None:
            raise ConfigError(f"stop.score: got {self.stop.score} without evaluate.monitor. Name the score.")

        by_loss = (self.stop.loss is not None or self.default == "loss") and self.stop.accuracy is None
        accuracy = Monitor.built_in("accuracy", of_own_models=self.own_models)
        loss = Monitor.built_in("loss", of_own_models=self.own_models)
        self._watched = self.monitor or (accuracy if self.classifies and not by_loss else loss)
        self._progress = [self._watched]
        if self.monitor is None and self._watched != loss:
            self._progress.append(loss)
        self._targets = [
            (accuracy, self.stop.accuracy),
            (loss, self.stop.loss),
            (self._watched, self.stop.score),
        ]

    def after_evaluation(self, scores: Scores) -> None:
        if scores.estimated:  # The run has no ``stop``, but may be resumed with one.
            return
        values = {monitor: monitor.value(scores) for monitor, _ in self._targets}
        finite = {
            monitor: value for monitor, value in values.items() if value is not None and isfinite(value)
        }
        # Times ``sign``, higher is always better. Any finite score improves on a missing best one.
        better = {
            monitor.key: value
            for monitor, value in finite.items()
            if monitor.sign * value > monitor.sign * self.best.get(monitor.key, -inf * monitor.sign)
        }
        self.last = {monitor.key: value for monitor, value in finite.items()}
        self.sampled = list(scores.sampled or ())
        has_improved = any(monitor.key in better for monitor in self._progress)
        self.idle = 0 if has_improved else self.idle + 1
        self.best |= better

    @property
    def has_last_chance(self) -> bool:
        """Whether the patience runs out unless the next evaluation improves."""
        return self.stop.patience is not None and self.idle + 1 >= self.stop.patience

    def stop_reason(self) -> str | None:
        for monitor, target in self._targets:
            value = self.last.get(monitor.key)
            if target is not None and value is not None and monitor.sign * value >= monitor.sign * target:
                of_sample = " on a sample" if monitor.key.partition("/")[0] in self.sampled else ""
                return f"{monitor.name} {value:.4f} reached{of_sample}"
        if self.stop.patience is not None and self.idle >= self.stop.patience:
            names = " or ".join(monitor.name for monitor in self._progress)
            return f"evaluations without a better {names}: {self.idle}"
        return None

    def checkpoint_meta(self) -> Mapping[str, Any]:
        state = {"last": self.last, "best": self.best, "idle": self.idle, "key": self._watched.key}
        return {"goal": state | {"sampled": self.sampled}}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        state = meta.get("goal", {"last": {}, "best": {}, "idle": 0})
        types = {"last": dict, "best": dict, "idle": int}
        if not isinstance(state, dict) or not all(
            isinstance(state.get(name), kind) for name, kind in types.items()
        ):
            raise CheckpointError(
                f"the checkpoint is damaged: it has goal={state!r}. Remove it to resume from the one before."
            )
        self.last = state["last"]
        self.best = state["best"]
        self.idle = state["idle"]
        self.sampled = state.get("sampled", [])
        is_chosen = self.monitor is not None or self.own_models
        # A resumed run that watches another score than before gets its full patience.
        if is_chosen and self._watched.key not in (*self.best, state.get("key")):
            self.idle = 0
