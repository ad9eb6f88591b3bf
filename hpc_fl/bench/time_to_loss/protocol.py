"""The rules that are the same for every method: the task, the tuning search, the target and its crossing."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, Final, Literal, NamedTuple, TypeAlias

RANKS: Final = 2
DENSE: Final = "dense"
TUNING_SEED: Final = 1000
Knobs: TypeAlias = Mapping[str, Any]

DENSE_RATES: Final = (1e-4, 2e-4, 4e-4, 8e-4)
GRIDS: Final[Mapping[str, Sequence[Knobs]]] = {
    "powersgd": ({"rank": 4}, {"rank": 8}, {"rank": 2}),
    "local_sgd": ({"period": 20}, {"period": 40}, {"period": 8}),
    "topk": ({"ratio": 0.01}, {"ratio": 0.03}, {"ratio": 0.003}),
    "onebit": ({"block": 384}, {"block": 128}, {"block": 32}),
    "compensated": ({"ratio": 0.04}, {"ratio": 0.02}, {"ratio": 0.01}),
    "diloco": ({"period": 8, "keep": 1024}, {"period": 4, "keep": 1024}, {"period": 4, "keep": 256}),
}
"""The other curves' three settings, which are tried at the dense learning rate."""
_LAST_TRIAL_FACTOR: Final = 1.5
"""The fourth trial repeats the best setting with this multiple of the learning rate."""
CURVES: Final = (DENSE, *GRIDS)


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
        head_factor: The head's learning rate, as a multiple of the encoder's.
        floor: The learning rate from step ``steps`` on, as a fraction of the peak.
    """

    steps: int
    batch: int
    tokens: int
    tuning: int
    held_out: int
    tolerance: float = 0.01
    patience: int = 2
    head_factor: float = 50.0
    floor: float = 0.25

    @property
    def limit(self) -> int:
        """The most steps of any run."""
        return self.patience * self.steps

    def schedule(self, done: int) -> float:
        """Return the learning rate's factor after ``done`` steps: warm-up, linear decay, then constant."""
        warmup = max(1, self.steps // 10)
        decayed = 1 - (1 - self.floor) * (done + 1 - warmup) / max(1, self.steps - warmup)
        return min((done + 1) / warmup, max(self.floor, decayed))

    def evaluations(self, period: int, limit: int) -> list[int]:
        """Return the steps to evaluate, for a method that synchronises every ``period`` steps.

        They are a fifth of ``steps`` apart in the first half of ``steps``, and a tenth afterwards.
        """
        tenth = max(1, self.steps // 10)
        marks = {
            mark for mark in range(tenth, limit, tenth) if 2 * mark >= self.steps or mark // tenth % 2 == 0
        }
        return sorted({-(-mark // period) * period for mark in {*marks, self.steps, limit}} - {0})


@dataclass(frozen=True)
class Setting:
    """A curve's name, with the encoder's peak learning rate and the method's own options."""

    curve: str
    lr: float
    knobs: Knobs = field(default_factory=dict)

    @property
    def period(self) -> int:
        """The steps between synchronisations."""
        return int(self.knobs.get("period", 1))

    def __str__(self) -> str:
        return ", ".join(f"{name} {value:g}" for name, value in {**self.knobs, "lr": self.lr}.items())


@dataclass(frozen=True)
class Run:
    """One training run, which stops at ``limit`` steps, at the ``target`` loss, or above ``max_cost``."""

    setting: Setting
    seed: int
    split: Literal["tuning", "held_out"]
    limit: int
    target: float | None = None
    max_cost: float | None = None

    def stops_at(self, point: "Point") -> bool:
        """Return whether the run has reached its target, has diverged, or can no longer win the search."""
        reached = self.target is not None and point.loss <= self.target
        beaten = self.max_cost is not None and point.cost >= self.max_cost
        return reached or beaten or not math.isfinite(point.loss)


class Point(NamedTuple):
    """An evaluation. ``cost`` is the nominal time so far, which is computed from operations and bytes."""

    step: int
    loss: float
    cost: float


Curve: TypeAlias = Sequence[Point]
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
    trials: Sequence[tuple[Setting, Curve]]
    target: float
    curves: Sequence[Curve]

    @property
    def steps(self) -> list[int] | None:
        """The steps that each seed took to the target, or None unless all seeds reached it."""
        points = [point for curve in self.curves if (point := crossing(curve, self.target))]
        return [point.step for point in points] if len(points) == len(self.curves) else None


def outcome_of(name: str, task: Task, seeds: Sequence[int], train: Train) -> Outcome:
    """Tune the curve ``name``, and then train it with each seed.

    Every curve asks for the dense runs that define the targets, so ``train`` should store its results.
    """
    settings = [Setting(DENSE, lr) for lr in DENSE_RATES]
    trials = [(one, train(Run(one, TUNING_SEED, "tuning", task.steps))) for one in settings]
    dense, tuned = min(trials, key=lambda trial: best_loss(trial[1][-1:]))
    baselines = [train(Run(dense, seed, "held_out", task.steps)) for seed in seeds]
    target = (1 + task.tolerance) * fmean(curve[-1].loss for curve in baselines)
    if name == DENSE:
        # A seed that ended above the target continues like any other method, which means training it again.
        curves = [
            curve if crossing(curve, target) else train(Run(dense, seed, "held_out", task.limit, target))
            for seed, curve in zip(seeds, baselines, strict=True)
        ]
        return Outcome(dense, trials, target, curves)
    chosen, trials = _search(name, dense.lr, task, (1 + task.tolerance) * tuned[-1].loss, train)
    curves = [train(Run(chosen, seed, "held_out", task.limit, target)) for seed in seeds]
    return Outcome(chosen, trials, target, curves)


def _search(
    name: str, lr: float, task: Task, target: float, train: Train
) -> tuple[Setting, list[tuple[Setting, Curve]]]:
    """Return the setting that reaches the tuning target at the least cost, or else the lowest loss."""
    trials: list[tuple[Setting, Curve]] = []

    def score(trial: tuple[Setting, Curve]) -> tuple[float, float]:
        point = crossing(trial[1], target)
        return point.cost if point else math.inf, best_loss(trial[1])

    def attempt(setting: Setting) -> None:
        least = min((score(trial)[0] for trial in trials), default=math.inf)
        max_cost = least if math.isfinite(least) else None
        trials.append((setting, train(Run(setting, TUNING_SEED, "tuning", task.limit, target, max_cost))))

    for knobs in GRIDS[name]:
        capped = {"period": min(knobs["period"], task.steps)} if "period" in knobs else {}
        attempt(Setting(name, lr, {**knobs, **capped}))
    attempt(replace(min(trials, key=score)[0], lr=lr * _LAST_TRIAL_FACTOR))
    return min(trials, key=score)[0], trials
