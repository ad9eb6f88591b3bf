"""The console's table and the requirement checks with which ``hpc-fl compare`` compares runs."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from math import isnan
from statistics import fmean
from textwrap import fill
from typing import TYPE_CHECKING, Final, Self

from hpc_fl.core.telemetry.totals import METRICS
from hpc_fl.engine.report.groups import AT_BEST_ROUND, MEASURES, RunGroup, metric_names
from hpc_fl.engine.report.summary import Columns, Summary
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.table import Table

_COMPARISONS: Final[dict[str, Callable[[float, float], bool]]] = {
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}
_ANY_WIDTH: Final = 10_000
_CELL_WIDTH: Final = 24
_BROKEN_TITLES: Final = {
    "own models": "own\nmodels",
    "best round": "best\nround",
    "validation_accuracy": "validation\naccuracy",
    "validation_loss": "validation\nloss",
    "sent in training": "sent in\ntraining",
    "sent in eval.": "sent in\neval.",
}
_REQUIREMENT: Final = re.compile(r"\s*([^\s<>=]+)\s*(>=|<=|>|<)\s*(\S+)\s*")


@dataclass(frozen=True)
class Requirement:
    """A bound, such as ``accuracy >= 0.9``, that the mean over each group's runs must satisfy."""

    measure: str
    sign: str
    value: float

    @classmethod
    def parse(cls, text: str, groups: Sequence[RunGroup] = ()) -> Self:
        """Parse text such as "accuracy>=0.9". Raise :class:`ConfigError` if it is malformed.

        A user's metric that one of ``groups`` has recorded needs no ``metrics/`` before its name.
        """
        bare_names = [name.removeprefix(METRICS) for name in metric_names(groups)]
        at_best = AT_BEST_ROUND if any(group.best_rounds for group in groups) else ()
        measures = list(dict.fromkeys([*MEASURES, *at_best, *bare_names]))
        match = _REQUIREMENT.fullmatch(text)
        try:
            if match is None or not (match[1] in measures or match[1].startswith(METRICS)):
                raise ValueError(text)
            # The groups are the measure, the comparison and the number.
            return cls(match[1], match[2], float(match[3]))
        except ValueError:
            raise ConfigError(
                f"--require: got {text!r}, expected accuracy>=0.9, or another of {', '.join(measures)} or "
                f"{METRICS}NAME, then >=, <=, > or <, then a number"
            ) from None

    def failures(self, groups: Sequence[RunGroup]) -> Iterator[str]:
        """Yield a message for each group that violates the bound or lacks the measure."""
        for group in groups:
            measure = self._measure_of(group)
            mean = fmean(group.values(measure))
            if isnan(mean) or not _COMPARISONS[self.sign](mean, self.value):
                about = "~" if group.is_inexact(measure) else ""
                yield f"{group.name}: {measure} is {about}{mean:.6g}, required {self.sign} {self.value:.6g}"

    def _measure_of(self, group: RunGroup) -> str:
        """Return the measure's key, which is that of a user's metric if the group has no built-in one."""
        if self.measure.startswith(METRICS):
            return self.measure
        users_metric = METRICS + self.measure
        if self.measure not in MEASURES:
            is_built_in = self.measure in AT_BEST_ROUND and not group.has_score(users_metric)
            return self.measure if is_built_in else users_metric
        # A built-in score that was recorded as NaN has to fail.
        lacks_built_in = not group.has_score(self.measure) and all(map(isnan, group.values(self.measure)))
        return users_metric if lacks_built_in and group.has_score(users_metric) else self.measure


def baseline_requirement(baseline: Sequence[RunGroup], tolerance: float) -> Requirement:
    """Return the requirement that accuracy is at most ``tolerance`` below the single baseline group's."""
    if len(baseline) != 1 or isnan(value := fmean(baseline[0].values("accuracy"))):
        raise ConfigError("--baseline: expected runs that differ by their seed only, and have an accuracy")
    return Requirement("accuracy", ">=", value - tolerance)


def table(groups: Sequence[RunGroup], target: float | None, console: Console) -> RenderableType:
    """Build a table with one row per group: the settings that differ, the scores, bytes and time.

    With a ``target``, a column gives the cost of reaching that accuracy. A table that is too wide for
    ``console`` loses the folders' names and wraps its cells, and then continues in further tables.
    """
    from rich.console import Group

    def fits(columns: Columns, share: float = 1.0) -> bool:
        size = console.measure(_table(columns, ()), options=console.options.update(width=_ANY_WIDTH))
        return size.maximum <= share * console.width

    summary = Summary.of(groups, target)
    settings = {_title(key): _wrapped(cells) for key, cells in summary.settings.items()}
    names = []
    for group in groups:
        first_name = group.runs[0].path.resolve().name
        names.append(f"{first_name}, ..." if len(group.runs) > 1 else first_name)
    measures = {_BROKEN_TITLES.get(title, title): cells for title, cells in summary.measures.items()}
    resolved = {f"auto:\n{_title(key)}": _wrapped(cells) for key, cells in summary.resolved.items()}

    # Each part is one table.
    parts = [{"name": names, **settings, **measures, **resolved}]
    if not fits(parts[0]):
        # Move each spread to a second line. The cost to the target has several lines already.
        for title in measures.keys() - {f"to {target or 0:g}"}:
            measures[title] = [cell.replace(" ± ", "\n± ") for cell in measures[title]]
        labels = settings or {"name": names}
        if not (fits(settings | measures) or fits(settings, 0.5)):  # Each further table repeats the labels.
            labels = {"row": [str(number + 1) for number in range(len(groups))]}

        # Add column after column, and begin another table whenever the present one is full.
        parts = [labels]
        for title, cells in (settings | measures | resolved).items():
            if not fits(parts[-1] | {title: cells}):
                parts.append(labels)
            parts[-1] = parts[-1] | {title: cells}
    return Group(*(_table(part, measures) for part in parts), *summary.notes)


def _table(columns: Columns, numeric: Collection[str]) -> Table:
    from rich import box
    from rich.table import Table

    result = Table(box=box.SIMPLE_HEAD, padding=(0, 0, 0, 1), pad_edge=False)
    for title in columns:
        result.add_column(title, justify="right" if title in numeric else "left", overflow="fold")
    for row in zip(*columns.values(), strict=True):
        result.add_row(*row)
    return result


def _title(key: str) -> str:
    return "ranks\n(-n)" if key == "ranks" else key.replace(".", ".\n")


def _wrapped(cells: Sequence[str]) -> list[str]:
    return [fill(cell, _CELL_WIDTH, break_long_words=False, break_on_hyphens=False) for cell in cells]
