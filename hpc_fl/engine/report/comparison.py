"""The table, CSV file, plot and requirement checks with which ``hpc-fl compare`` compares runs."""

from __future__ import annotations

import csv
import operator
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from math import isnan
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final, Self

from hpc_fl.core.telemetry.units import byte_unit, format_bytes, format_seconds, time_unit
from hpc_fl.engine.report.groups import MEASURES, RunGroup, first_reaching, mean_and_spread, short_key
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

_COMPARISONS: Final[dict[str, Callable[[float, float], bool]]] = {
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}
_ANY_WIDTH: Final = 10_000
_REQUIREMENT: Final = re.compile(r"\s*(\w+)\s*(>=|<=|>|<)\s*(\S+)\s*")


@dataclass(frozen=True)
class Requirement:
    """A bound, such as ``accuracy >= 0.9``, that the mean over each group's runs must satisfy."""

    measure: str
    sign: str
    value: float

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse text such as "accuracy>=0.9". Raise :class:`ConfigError` if it is malformed."""
        match = _REQUIREMENT.fullmatch(text)
        try:
            if match is None or match[1] not in MEASURES:
                raise ValueError(text)
            return cls(match[1], match[2], float(match[3]))
        except ValueError:
            raise ConfigError(
                f"--require: got {text!r}, expected accuracy>=0.9, or another of {', '.join(MEASURES)}, then "
                ">=, <=, > or <, then a number"
            ) from None

    def failures(self, groups: Sequence[RunGroup]) -> Iterator[str]:
        """Yield a message for each group that violates the bound or lacks the measure."""
        for group in groups:
            found = fmean(group.values(self.measure))
            if isnan(found) or not _COMPARISONS[self.sign](found, self.value):
                yield f"{group.name}: {self.measure} is {found:.6g}, required {self.sign} {self.value:.6g}"


def baseline_requirement(baseline: Sequence[RunGroup], tolerance: float) -> Requirement:
    """Return the requirement that accuracy is at most ``tolerance`` below the single baseline group's."""
    if len(baseline) != 1 or isnan(value := fmean(baseline[0].values("accuracy"))):
        raise ConfigError("--baseline: expected runs that differ by their seed only, and have an accuracy")
    return Requirement("accuracy", ">=", value - tolerance)


def table(groups: Sequence[RunGroup], target: float | None, console: Console) -> Table:
    """Build a table with one row per group: the settings that differ, the scores, bytes and time.

    With a ``target``, a column gives the cost of reaching that accuracy. If the table is too wide for
    ``console``, all settings share one column.
    """
    keys = list(dict.fromkeys(key for group in groups for key in group.settings))
    wide = _table(groups, target, {short_key(key, keys): [key] for key in keys})
    needed = console.measure(wide, options=console.options.update(width=_ANY_WIDTH)).maximum
    if not keys or needed <= console.width:
        return wide
    narrow = _table(groups, target, {"what differs": keys})
    narrow.collapse_padding, narrow.pad_edge = True, False
    return narrow


def _table(groups: Sequence[RunGroup], target: float | None, columns: Mapping[str, Sequence[str]]) -> Table:
    """Build the comparison table. ``columns`` maps each settings column's title to the keys that it shows."""
    from rich import box
    from rich.table import Table

    scores = [score for score in ("accuracy", "loss") if any(_has_score(group, score) for group in groups)]
    if all(_has_score(group, "accuracy") for group in groups):
        scores = ["accuracy"]
    further = "model_accuracy", "auroc", "bits_per_byte"
    scores += [more for more in further if any(_has_score(group, more) for group in groups)]
    evaluates = any(any(group.values("evaluation_bytes")) for group in groups)
    reached = [] if target is None else [f"to {target:g}"]
    result = Table(box=box.SIMPLE_HEAD, caption=_footnotes(groups, target), caption_justify="left")
    for title in ("name", *columns):
        result.add_column(title, overflow="fold")
    titles = ["own\nmodels" if score == "model_accuracy" else score for score in scores]
    for title in (
        "runs",
        *titles,
        "sent in\ntraining",
        *["sent in\neval."] * evaluates,
        "time",
        *reached,
    ):
        result.add_column(title, justify="right", no_wrap=True)
    for group in groups:
        name = group.runs[0].path.resolve().name + ", ..." * (len(group.runs) > 1)
        row = [name, *(_format_settings(group, keys) for keys in columns.values())]
        row += [str(len(group.runs)), *(_format_score(group, score) for score in scores)]
        row += [format_bytes(fmean(group.values("training_bytes"))) + "*" * _is_simulated(group)]
        row += [format_bytes(fmean(group.values("evaluation_bytes")))] * evaluates
        row += [format_seconds(fmean(group.values("seconds")))]
        result.add_row(*row, *([] if target is None else [_format_cost_to_target(group, target)]))
    return result


def _is_simulated(group: RunGroup) -> bool:
    return any(run.totals.simulated for run in group.runs)


def _footnotes(groups: Sequence[RunGroup], target: float | None) -> str | None:
    notes = ["* what the parties would send from a rank each"] if any(map(_is_simulated, groups)) else []
    runs = [run for group in groups for run in group.runs if run.estimated_rounds]
    if any(target is not None or run.totals.estimated for run in runs):
        notes.append("~ from an estimate of the mean model")
    return "\n".join(notes) or None


def _has_score(group: RunGroup, score: str) -> bool:
    return any(score in run.history.last_with for run in group.runs)


def _format_settings(group: RunGroup, keys: Sequence[str]) -> str:
    """Format a group's settings for one cell: the bare value for one key, or ``key=value`` for several."""
    if len(keys) == 1:
        return group.shown(keys[0])
    return " ".join(f"{short_key(key, keys)}={group.shown(key)}" for key in keys if key in group.settings)


def _format_score(group: RunGroup, score: str) -> str:
    if not _has_score(group, score):
        return "-"
    mean, spread = mean_and_spread(group.values(score))
    about = "~" if any(run.estimated_rounds and score in run.totals.estimated for run in group.runs) else ""
    return f"{about}{mean:.4f}" + (f" ± {spread:.4f}" if len(group.runs) > 1 else "")


def _format_cost_to_target(group: RunGroup, target: float) -> str:
    """Format the rounds, training bytes and time to the ``target`` accuracy, over the runs that reach it."""
    reached = (first_reaching(run, target) for run in group.runs)
    costs = [(cost.round, cost.training, cost.elapsed) for cost in reached if cost is not None]
    if not costs:
        return "never"
    units: tuple[Callable[[float], str], ...] = (
        lambda rounds: f"{round(rounds, 1):g}",
        format_bytes,
        format_seconds,
    )
    rounds, sent, seconds = (
        " ± ".join(map(unit, mean_and_spread(values)[: len(costs)]))
        for unit, values in zip(units, zip(*costs, strict=True), strict=True)
    )
    some = f" ({len(costs)} of {len(group.runs)})" if len(costs) < len(group.runs) else ""
    about = "~" if any(run.estimated_rounds for run in group.runs) else ""
    return f"{seconds}{some}\n{about}{rounds} rounds\n{sent}"


def write_csv(groups: Sequence[RunGroup], target: float | None, path: Path) -> None:
    """Write one CSV row per run, with its folder, its group's distinguishing settings and its measures.

    With a ``target``, the row also has the round, bytes and seconds at which the run first reached that
    accuracy, empty if it never did.

    Raises:
        ConfigError: If the file cannot be written.
    """
    keys = list(dict.fromkeys(key for group in groups for key in group.settings))
    costs = [] if target is None else ["rounds_to", "bytes_to", "seconds_to", "training_bytes_to"]
    rows: list[dict[str, Any]] = []
    for number, group in enumerate(groups):
        for run in group.runs:
            row = {"run": run.path, "group": number, **group.settings}
            row |= {name: "" if isnan(value := measure(run)) else value for name, measure in MEASURES.items()}
            reached = None if target is None else first_reaching(run, target)
            if reached is not None:
                row |= zip(costs, reached, strict=True)
            rows.append(row)
    try:
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, ["run", "group", *keys, *MEASURES, *costs])
            writer.writeheader()
            writer.writerows(rows)
    except OSError as error:
        raise ConfigError(f"--csv: {path} cannot be written ({error.strerror})") from error


def draw(groups: Sequence[RunGroup], path: Path) -> None:
    """Plot each group's accuracy against rounds, training bytes and time, and save the plot to ``path``.

    A line is the mean over a group's runs, and its band spans the worst to the best run.

    Raises:
        ConfigError: If no run has an accuracy, or the file cannot be written.
    """
    from hpc_fl.engine.report.canvas import STACK, curve, grid, integer_ticks, plotting, save_figure
    from hpc_fl.engine.report.figures import training_label

    shown = [group for group in groups if group.curve]
    if not shown:
        raise ConfigError("-o: no accuracy in these runs that could be drawn")
    size, bytes_name = byte_unit(max(group.curve[-1][2] for group in shown))
    unit, time_name = time_unit(max(group.curve[-1][3] for group in shown))
    with plotting():
        figure, [axes] = grid(1, 3, height=3.6)
        for group, colour in zip(shown, cycle(STACK), strict=False):
            rounds, accuracies, sent, seconds = zip(*group.curve, strict=True)
            estimated = any(run.estimated_rounds for run in group.runs)
            label = f"{group.name} (partly estimated)" if estimated else group.name
            costs = rounds, [one / size for one in sent], [one / unit for one in seconds]
            for axis, x in zip(axes, costs, strict=True):
                axis.fill_between(
                    x, [*map(min, accuracies)], [*map(max, accuracies)], color=colour, alpha=0.15
                )
                curve(axis, x, [*map(fmean, accuracies)], color=colour, label=label)
        sent_label = training_label(simulated=all(map(_is_simulated, shown)))
        labels = "round", f"{sent_label} [{bytes_name}]", f"wall time [{time_name}]"
        for axis, label in zip(axes, labels, strict=True):
            axis.set(xlabel=label, ylabel="test accuracy" if axis is axes[0] else "")
        integer_ticks(axes[0])
        if len(shown) > 1:
            figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=4)
        save_figure(figure, path)
