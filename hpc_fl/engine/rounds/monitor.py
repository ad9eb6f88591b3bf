"""The score that decides which evaluation is the best one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from hpc_fl.config.schema import Evaluate
from hpc_fl.core.telemetry.totals import METRICS, VALIDATION_SCORES
from hpc_fl.errors import ConfigError
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.evaluation.function_scores import FunctionScorer
from hpc_fl.training.evaluation.user_metrics import UserMetrics

OWN: Final = "own_"
"""The prefix that turns the name of a score into that of the parties' own models."""
VALIDATION: Final = "validation_"
"""The prefix of the global model's accuracy and loss on the samples of ``evaluate.holdout``."""
SIGNS: Final = {
    "accuracy": 1,
    "loss": -1,
    "auroc": 1,
    f"{OWN}accuracy": 1,
    f"{OWN}loss": -1,
    **VALIDATION_SCORES,
}
"""For each built-in score, 1 if higher is better and -1 otherwise."""


@dataclass(frozen=True)
class Monitor:
    """A score and its direction.

    Attributes:
        key: A key of ``SIGNS``, or ``metrics/`` or ``own_metrics/`` and the name of a user's metric.
        sign: 1 if higher is better, and -1 otherwise.
    """

    key: str
    sign: int

    @classmethod
    def built_in(cls, name: str, *, of_own_models: bool = False) -> Monitor:
        """Return the monitor of ``accuracy``, ``loss`` or ``auroc``, of the global or the own models."""
        prefix = OWN if of_own_models else ""
        return cls(prefix + name, SIGNS[name])

    @property
    def name(self) -> str:
        """The name by which the user knows the score."""
        return self.key.replace(METRICS, "", 1)

    def value(self, scores: Scores) -> float | None:
        """Return the score of an evaluation, or None if the evaluation lacks it."""
        # A user's metric is nested in the record: the key "metrics/f1" means record["metrics"]["f1"].
        holder, _, metric = self.key.partition("/")
        value = scores.record().get(holder)
        score: float | None = (value or {}).get(metric) if metric else value
        return score


def make_monitor(
    section: Evaluate,
    metrics: UserMetrics | FunctionScorer | None,
    *,
    classifies: bool,
    own_models: bool = False,
    private: bool = False,
    validates: bool = False,
) -> Monitor | None:
    """Return the monitor that ``evaluate.monitor`` names, or None.

    A user's metric hides a built-in score of the same name.

    Args:
        section: The ``evaluate`` section.
        metrics: The user's metrics, or the scorer of the user's evaluation function.
        classifies: Whether the task has an accuracy.
        own_models: Whether the parties' own models are scored.
        private: Whether the run adds noise, which those models lack.
        validates: Whether the run has validation scores.

    Raises:
        ConfigError: If the run has no such score, or its direction is unknown or contradicted.
    """
    name = section.monitor
    mode = section.mode
    if name is None:
        if mode is not None:
            raise ConfigError(f"evaluate.mode: got {mode!r} without evaluate.monitor. Name the score.")
        return None

    user_names = () if metrics is None else metrics.names
    built_in_names = ["accuracy", "loss"] if classifies else ["loss"]
    known = [*built_in_names, *user_names]
    # A name such as "own_loss" asks for the score of the parties' own models, unless a metric has it.
    of_own_models = own_models and name not in known and name in [OWN + known_name for known_name in known]
    if of_own_models and private:
        raise ConfigError(
            f"evaluate.monitor: got {name!r}, but the parties' own models have no noise, so choosing a round "
            f"by their scores would void epsilon. Monitor {name.removeprefix(OWN)!r} instead."
        )
    if name in VALIDATION_SCORES and name not in known and not validates:
        raise ConfigError(f"evaluate.monitor: got {name!r}, but {_why_no_validation(section)}")
    validation_names = [VALIDATION + built_in for built_in in built_in_names if validates]
    # assemble.evaluation checks for an AUROC.
    if not of_own_models and name not in (*known, *validation_names, "auroc"):
        known += [OWN + known_name for known_name in known if own_models]
        known += validation_names
        raise ConfigError(f"evaluate.monitor: got {name!r}, expected one of {', '.join(known)}")

    score = name.removeprefix(OWN) if of_own_models else name
    if metrics is not None and score in user_names:
        higher = metrics.higher_is_better(score) if mode is None else mode == "max"
        if higher is None:
            raise ConfigError(
                f"evaluate.monitor: the metric {name!r} does not say whether higher is better. Set "
                "evaluate.mode to max or min."
            )
        prefix = OWN if of_own_models else ""
        return Monitor(prefix + METRICS + score, 1 if higher else -1)
    natural_mode = "max" if SIGNS[name] > 0 else "min"
    if mode not in (None, natural_mode):
        raise ConfigError(f"evaluate.mode: got {mode!r}, which would prefer a worse {name}. Remove it.")
    return Monitor.built_in(score, of_own_models=of_own_models)


def _why_no_validation(section: Evaluate) -> str:
    if section.holdout is None:
        return "the run holds out no samples for validation. Set evaluate.holdout, such as 0.1, in a new run."
    return (
        "the run has no validation scores. They need a global model and held-out samples that no party "
        "trains on, and exclude differential privacy and secure aggregation. Monitor another score, such as "
        "own_loss under gossip or if nothing is shared."
    )
