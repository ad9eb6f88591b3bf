"""The rules that are the same for every method: the task, the tuning search, the target and its crossing.

A curve is a run's loss over its steps. It is named after the algorithm, because methods that compute the same
updates share a curve. Knobs are a method's own options. The target is a loss slightly above the final loss of
dense training.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, Final, Literal, NamedTuple, Self, TypeAlias

from hpc_fl.core.arithmetic import ceil_div

RANKS: Final = 2
DENSE, DEFAULT = "dense", "default"
"""The curves of exact gradients, and of ``ddp.compress`` with its default ratio."""
TUNING_SEED: Final = 1000
Knobs: TypeAlias = Mapping[str, Any]
Split: TypeAlias = Literal["tuning", "held_out"]

GRIDS: Final[Mapping[str, Mapping[str, Sequence[float]]]] = {
    DEFAULT: {},
    "powersgd": {"rank": (1, 2, 4, 8, 16, 32, 64)},
    "local_sgd": {"period": (1, 2, 5, 10, 20, 40, 80, 160)},
    "compensated": {"ratio": (0.01, 0.02, 0.04, 0.06)},
    "diloco": {
        "momentum": (0, 0.3, 0.5, 0.7),
        "period": (1, 2, 4, 8, 20, 40),
        "keep": (64, 128, 256, 512, 1024),
    },
}
"""The values that the tuning may try for each option of each curve but the dense one."""
CURVES: Final = (DENSE, *GRIDS)
_RATE_FACTORS: Final = tuple(1.5**power for power in range(-5, 6))
"""The multiples of its first learning rate that the tuning may try."""


@dataclass(frozen=True)
class Task:
    """The settings that all runs share.

    Attributes:
        steps: The steps of dense training, whose final loss defines the target.
        batch: The rows of each rank in a step.
        tokens: The length to which texts are cut or padded.
        tuning: The rows of the tuning set.
        held_out: The rows of the held-out set.
        tolerance: The target's relative distance above the dense loss.
        patience: The most steps of any run, as a multiple of ``steps``.
    """

    steps: int
    batch: int
    tokens: int
    tuning: int
    held_out: int
    tolerance: float = 0.01
    patience: int = 2

    @property
    def limit(self) -> int:
        """The most steps of any run."""
        return self.patience * self.steps

    def evaluations(self, period: int, limit: int) -> list[int]:
        """Return the steps to evaluate, for a method that synchronises every ``period`` steps.

        They are a fifth of ``steps`` apart in the first half of ``steps``, and a tenth afterwards.
        """
        tenth = max(1, self.steps // 10)
        marks = {
            mark for mark in range(tenth, limit, tenth) if 2 * mark >= self.steps or mark // tenth % 2 == 0
        }
        # Each mark is rounded up to the next synchronisation.
        return sorted({ceil_div(mark, period) * period for mark in {*marks, self.steps, limit}} - {0})


@dataclass(frozen=True)
class Setting:
    """A curve's name, with the peak learning rate and the method's own options."""

    curve: str
    lr: float
    knobs: Knobs = field(default_factory=dict)

    @property
    def period(self) -> int:
        """The steps between synchronisations."""
        return int(self.knobs.get("period", 1))

    def with_value(self, option: str, value: float) -> Self:
        """Return a copy with another value of ``lr`` or of one of the method's options."""
        if option == "lr":
            return replace(self, lr=value)
        return replace(self, knobs={**self.knobs, option: value})

    def __str__(self) -> str:
        return ", ".join([*(f"{name} {value:g}" for name, value in self.knobs.items()), f"lr {self.lr:.3g}"])


@dataclass(frozen=True)
class Run:
    """One training run, which stops at ``limit`` steps, at the ``target`` loss, or above ``max_cost``."""

    setting: Setting
    seed: int
    split: Split
    limit: int
    target: float | None = None
    max_cost: float | None = None

    def stops_at(self, point: "Point") -> bool:
        """Return whether the run has reached its target or has diverged."""
        return (self.target is not None and point.loss <= self.target) or not math.isfinite(point.loss)

    def is_beaten_at(self, cost: float) -> bool:
        """Return whether an evaluation at ``cost`` could no longer win the search."""
        return self.max_cost is not None and cost > self.max_cost


class Point(NamedTuple):
    """An evaluation. ``cost`` is the nominal time so far, which is computed from operations and bytes."""

    step: int
    loss: float
    cost: float


Curve: TypeAlias = Sequence[Point]


class Trial(NamedTuple):
    """A setting that the tuning has tried, and its curve."""

    setting: Setting
    curve: Curve


Train: TypeAlias = Callable[[Run], Curve]


def crossing(curve: Curve, target: float) -> Point | None:
    """Return the first evaluation at or below the target, or None. Nothing is interpolated."""
    return next((point for point in curve if point.loss <= target), None)


def best_loss(curve: Curve) -> float:
    """Return the lowest finite loss, or infinity if there is none."""
    return min((point.loss for point in curve if math.isfinite(point.loss)), default=math.inf)


@dataclass(frozen=True)
class Outcome:
    """The chosen setting of a curve, its tuning trials, the held-out target, and a curve for each seed."""

    setting: Setting
    trials: Sequence[Trial]
    target: float
    curves: Sequence[Curve]

    @property
    def steps(self) -> list[int] | None:
        """The steps that each seed took to the target, or None unless all seeds reached it."""
        points = [point for curve in self.curves if (point := crossing(curve, self.target))]
        return [point.step for point in points] if len(points) == len(self.curves) else None


def outcome_of(name: str, knobs: Knobs, lr: float, task: Task, seeds: Sequence[int], train: Train) -> Outcome:
    """Tune the curve ``name``, and then train it with each seed.

    Dense training is tuned from the learning rate ``lr`` for its final loss, which defines the targets. Any
    other curve is tuned from ``knobs`` and the dense learning rate, for the least cost to the target. Every
    curve asks for the dense runs, so ``train`` should store its results.
    """
    # Dense training comes first. Its score has a constant cost, so that only the final loss decides.
    trials = _climb(
        Setting(DENSE, lr),
        task,
        lambda setting, _: train(Run(setting, TUNING_SEED, "tuning", task.steps)),
        lambda curve: (0, best_loss(curve[-1:])),
    )
    dense, tuned = trials[0]
    if name == DENSE:
        return replace(outcome_at(dense, dense, task, seeds, train), trials=trials)
    # Any other curve is scored by its cost to this target, and then by its lowest loss.
    tuning_target = (1 + task.tolerance) * tuned[-1].loss

    def attempt(setting: Setting, least_cost: float) -> Curve:
        max_cost = least_cost if math.isfinite(least_cost) else None
        return train(Run(setting, TUNING_SEED, "tuning", task.limit, tuning_target, max_cost))

    def score(curve: Curve) -> tuple[float, float]:
        point = crossing(curve, tuning_target)
        return point.cost if point else math.inf, best_loss(curve)

    trials = _climb(Setting(name, dense.lr, knobs), task, attempt, score)
    return replace(outcome_at(trials[0].setting, dense, task, seeds, train), trials=trials)


def outcome_at(setting: Setting, dense: Setting, task: Task, seeds: Sequence[int], train: Train) -> Outcome:
    """Train ``setting`` with each seed, to the target that ``dense`` defines. Nothing is tuned."""
    baselines = [train(Run(dense, seed, "held_out", task.steps)) for seed in seeds]
    target = (1 + task.tolerance) * fmean(curve[-1].loss for curve in baselines)
    # A dense seed that ended above the target continues like any other method, which means training it again.
    curves: list[Curve] = []
    for seed, baseline in zip(seeds, baselines, strict=True):
        if setting == dense and crossing(baseline, target):
            curves.append(baseline)
        else:
            curves.append(train(Run(setting, seed, "held_out", task.limit, target)))
    return Outcome(setting, [], target, curves)


def _climb(
    start: Setting,
    task: Task,
    attempt: Callable[[Setting, float], Curve],
    score: Callable[[Curve], tuple[float, float]],
) -> list[Trial]:
    """Move one option after another along its grid while the score falls. Return the trials, best first.

    Each option thus ends between two worse values, or at an end of its grid. ``attempt`` trains a setting,
    given the cost to beat, and ``score`` returns a curve's cost and loss.
    """
    grids = {"lr": [start.lr * factor for factor in _RATE_FACTORS], **GRIDS.get(start.curve, {})}
    # A period between synchronisations must not be longer than the task.
    if "period" in grids:
        grids["period"] = [period for period in grids["period"] if period <= task.steps]
        start = start.with_value("period", min(start.period, grids["period"][-1]))

    # A score is (cost, loss), of which the lower is better.
    best = Trial(start, attempt(start, math.inf))
    others: list[Trial] = []
    for option, values in grids.items():
        place = values.index({"lr": start.lr, **start.knobs}[option])
        best_before_option = best
        # Larger values are tried first, and smaller ones only if those bring no gain.
        for further in (values[place + 1 :], values[:place][::-1]):
            for value in further:
                setting = best.setting.with_value(option, value)
                cost_to_beat, _ = score(best.curve)
                trial = Trial(setting, attempt(setting, cost_to_beat))
                if score(trial.curve) >= score(best.curve):
                    others.append(trial)
                    break
                others.append(best)
                best = trial
            if best is not best_before_option:
                break
    return [best, *others]
