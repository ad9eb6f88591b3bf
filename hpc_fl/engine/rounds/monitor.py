"""The score that decides which evaluation is the best one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from hpc_fl.config.schema import Evaluate
from hpc_fl.core.telemetry.totals import METRICS
from hpc_fl.errors import ConfigError
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.evaluation.user_metrics import UserMetrics

SIGNS: Final = {"accuracy": 1, "loss": -1, "auroc": 1}
"""For each built-in score, 1 if higher is better and -1 otherwise."""


@dataclass(frozen=True)
class Monitor:
    """A score and its direction.

    Attributes:
        key: ``accuracy``, ``loss``, ``auroc``, or ``metrics/`` and the name of a user's metric.
        sign: 1 if higher is better, and -1 otherwise.
    """

    key: str
    sign: int

    @classmethod
    def built_in(cls, name: str) -> Monitor:
        """Return the monitor of ``accuracy``, ``loss`` or ``auroc``."""
        return cls(name, SIGNS[name])

    @property
    def name(self) -> str:
        """The name by which the user knows the score."""
        return self.key.removeprefix(METRICS)

    def value(self, scores: Scores) -> float | None:
        """Return the score of an evaluation, or None if the evaluation lacks it."""
        return (scores.record() if self.key in SIGNS else scores.metrics or {}).get(self.name)


def make_monitor(section: Evaluate, metrics: UserMetrics | None, *, classifies: bool) -> Monitor | None:
    """Return the monitor that ``evaluate.monitor`` names, or None.

    A user's metric hides a built-in score of the same name.

    Raises:
        ConfigError: If the run has no such score, or its direction is unknown or contradicted.
    """
    name, mode = section.monitor, section.mode
    if name is None:
        if mode is not None:
            raise ConfigError(f"evaluate.mode: got {mode!r} without evaluate.monitor. Name the score.")
        return None
    if metrics is not None and name in metrics.names:
        higher = metrics.higher_is_better(name) if mode is None else mode == "max"
        if higher is None:
            raise ConfigError(
                f"evaluate.monitor: the metric {name!r} does not say whether higher is better. Set "
                "evaluate.mode to max or min."
            )
        return Monitor(METRICS + name, 1 if higher else -1)
    known = [*(["accuracy"] if classifies else []), "loss", *(() if metrics is None else metrics.names)]
    if name not in known and name != "auroc":  # assemble.evaluation checks that the run has an AUROC.
        raise ConfigError(f"evaluate.monitor: got {name!r}, expected one of {', '.join(known)}")
    if mode not in (None, "max" if SIGNS[name] > 0 else "min"):
        raise ConfigError(f"evaluate.mode: got {mode!r}, which would prefer a worse {name}. Remove it.")
    return Monitor.built_in(name)
