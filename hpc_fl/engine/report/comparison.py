"""The table, CSV file, plot and requirement checks with which ``hpc-fl compare`` compares runs."""

from __future__ import annotations

import csv
import operator
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress, cycle, islice, product
from math import isnan
from pathlib import Path
from statistics import fmean
from textwrap import fill
from typing import TYPE_CHECKING, Any, Final, Self

from hpc_fl.core.outputs import replacing
from hpc_fl.core.telemetry.totals import METRICS
from hpc_fl.core.telemetry.units import byte_unit, format_bytes, format_seconds, time_unit
from hpc_fl.engine.report.groups import (
    COMMON_NAMES,
    IDLE,
    MEASURES,
    CurvePoint,
    RunGroup,
    first_reaching,
    mean_and_spread,
    metrics_of,
)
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
_Columns = dict[str, list[str]]
"""The cells of a table, by their column's title."""
_ANY_WIDTH: Final = 10_000
_CELL_WIDTH: Final = 24
_LEGEND_WIDTH: Final = 130
"""The characters of a legend's row that fit the width of a figure."""
_LINEAR_RANGE: Final = 10
"""The largest ratio between two runs' bytes that a linear axis shows."""
_PLOTTED: Final = {"accuracy": "test accuracy", "loss": "test loss", "train_loss": "train loss"}
"""The label of each score that a plot can show. It shows the first that any group has."""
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
        bare_names = [name.removeprefix(METRICS) for name in _metric_names(groups)]
        measures = list(dict.fromkeys([*MEASURES, *bare_names]))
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
                yield f"{group.name}: {measure} is {mean:.6g}, required {self.sign} {self.value:.6g}"

    def _measure_of(self, group: RunGroup) -> str:
        """Return the measure's key, which is that of a user's metric if the group has no built-in one."""
        if self.measure.startswith(METRICS):
            return self.measure
        users_metric = METRICS + self.measure
        if self.measure not in MEASURES:
            return users_metric
        # A built-in score that was recorded as NaN has to fail.
        lacks_built_in = not _has_score(group, self.measure) and all(map(isnan, group.values(self.measure)))
        return users_metric if lacks_built_in and _has_score(group, users_metric) else self.measure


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

    def fits(columns: _Columns, share: float = 1.0) -> bool:
        size = console.measure(_table(columns, ()), options=console.options.update(width=_ANY_WIDTH))
        return size.maximum <= share * console.width

    keys = dict.fromkeys(key for group in groups for key in group.settings)
    settings = {_title(key): [_format_setting(group, key) for group in groups] for key in keys}
    names = []
    for group in groups:
        first_name = group.runs[0].path.resolve().name
        names.append(f"{first_name}, ..." if len(group.runs) > 1 else first_name)
    measures = _measures(groups, target)

    # Each part is one table.
    parts = [{"name": names, **settings, **measures}]
    if not fits(parts[0]):
        # Move each spread to a second line. The cost to the target has several lines already.
        for title in measures.keys() - {f"to {target or 0:g}"}:
            measures[title] = [cell.replace(" ± ", "\n± ") for cell in measures[title]]
        labels = settings or {"name": names}
        if not (fits(settings | measures) or fits(settings, 0.5)):  # Each further table repeats the labels.
            labels = {"row": [str(number + 1) for number in range(len(groups))]}

        # Add column after column, and begin another table whenever the present one is full.
        parts = [labels]
        for title, cells in (settings | measures).items():
            if not fits(parts[-1] | {title: cells}):
                parts.append(labels)
            parts[-1] = parts[-1] | {title: cells}
    return Group(*(_table(part, measures) for part in parts), *_footnotes(groups, target))


def _table(columns: _Columns, numeric: Collection[str]) -> Table:
    from rich import box
    from rich.table import Table

    result = Table(box=box.SIMPLE_HEAD, padding=(0, 0, 0, 1), pad_edge=False)
    for title in columns:
        result.add_column(title, justify="right" if title in numeric else "left", overflow="fold")
    for row in zip(*columns.values(), strict=True):
        result.add_row(*row)
    return result


def _measures(groups: Sequence[RunGroup], target: float | None) -> _Columns:
    """Return the columns of scores and costs."""
    scores = [score for score in ("accuracy", "loss") if any(_has_score(group, score) for group in groups)]
    if all(_has_score(group, "accuracy") for group in groups):
        scores = ["accuracy"]
    further = "model_accuracy", "auroc", "bits_per_byte"
    scores += [score for score in further if any(_has_score(group, score) for group in groups)]
    scores += _metric_names(groups)

    columns: _Columns = defaultdict(list)
    for group in groups:
        if any(len(other.runs) > 1 for other in groups):
            columns["runs"].append(str(len(group.runs)))
        for score in scores:
            title = "own\nmodels" if score == "model_accuracy" else score
            columns[title].append(_format_score(group, score))
        sent = format_bytes(fmean(group.values("training_bytes")))
        columns["sent in\ntraining"].append(f"{sent}*" if _is_simulated(group) else sent)
        if any(any(other.values("evaluation_bytes")) for other in groups):
            columns["sent in\neval."].append(format_bytes(fmean(group.values("evaluation_bytes"))))
        columns["time"].append(format_seconds(fmean(group.values("seconds"))))
        if target is not None:
            columns[f"to {target:g}"].append(_format_cost_to_target(group, target))
    return columns


def _metric_names(groups: Sequence[RunGroup]) -> list[str]:
    return list(dict.fromkeys(name for group in groups for run in group.runs for name in metrics_of(run)))


def _is_simulated(group: RunGroup) -> bool:
    return any(run.totals.simulated for run in group.runs)


def _footnotes(groups: Sequence[RunGroup], target: float | None) -> list[str]:
    notes = ["* what the parties would send from a rank each"] if any(map(_is_simulated, groups)) else []
    runs = [run for group in groups for run in group.runs if run.estimated_rounds]
    if any(target is not None or run.totals.estimated for run in runs):
        notes.append("~ from an estimate of the mean model")
    settings = [setting for group in groups for setting in group.settings.items()]
    if any(IDLE in value for _, value in settings):
        notes.append(f"† {IDLE}: train with -n 2 or more")
    renamed = [
        f"{name} is {key}={value}" for (key, value), name in COMMON_NAMES.items() if (key, value) in settings
    ]
    if renamed:
        notes.append(", and ".join(renamed))
    return notes


def _has_score(group: RunGroup, score: str) -> bool:
    return any(score in run.history.last_with or score in metrics_of(run) for run in group.runs)


def _title(key: str) -> str:
    return "ranks\n(-n)" if key == "ranks" else key.replace(".", ".\n")


def _format_setting(group: RunGroup, key: str) -> str:
    value = group.shown(key)
    return _wrap(COMMON_NAMES.get((key, value), value).replace(f"({IDLE})", "†"), _CELL_WIDTH)


def _wrap(text: str, width: int) -> str:
    return fill(text, width, break_long_words=False, break_on_hyphens=False)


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
    # The slice drops the spread if only one run has reached the target.
    rounds, sent, seconds = (
        " ± ".join(map(unit, mean_and_spread(values)[: len(costs)]))
        for unit, values in zip(units, zip(*costs, strict=True), strict=True)
    )
    count_note = f" ({len(costs)} of {len(group.runs)})" if len(costs) < len(group.runs) else ""
    about = "~" if any(run.estimated_rounds for run in group.runs) else ""
    return f"{seconds}{count_note}\n{about}{rounds} rounds\n{sent}"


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
            for name, measure in MEASURES.items():
                value = measure(run)
                row[name] = "" if isnan(value) else value
            row |= {name: "" if isnan(value) else value for name, value in metrics_of(run).items()}
            reached = None if target is None else first_reaching(run, target)
            if reached is not None:
                row |= zip(costs, reached, strict=True)
            rows.append(row)

    try:
        with replacing(path) as draft, draft.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, ["run", "group", *keys, *MEASURES, *costs, *_metric_names(groups)])
            writer.writeheader()
            writer.writerows(rows)
    except OSError as error:
        raise ConfigError(f"--csv: {path} cannot be written ({error.strerror})") from error


def draw(groups: Sequence[RunGroup], path: Path) -> None:
    """Plot each group's accuracy against rounds, training bytes and time, and save the plot to ``path``.

    A line is the mean over a group's runs, and its band spans the worst to the best run. The axis of bytes
    is logarithmic if one group has sent over ten times as much as another. If no run has an accuracy, the
    plot shows the loss.

    Args:
        groups: The runs. The legend names each group by the settings that differ.
        path: The image file.

    Raises:
        ConfigError: If no run has an accuracy or a loss, or the file cannot be written.
    """
    from hpc_fl.engine.report.canvas import (
        curve,
        grid,
        integer_ticks,
        legend_below,
        logarithmic_x,
        plotting,
        save_figure,
    )
    from hpc_fl.engine.report.figures import training_label

    score_label, all_curves = _plotted_curves(groups)
    shown = list(compress(groups, all_curves))
    curves = list(filter(None, all_curves))

    # A curve's last point has its largest costs.
    total_bytes = [points[-1].sent for points in curves]
    size, bytes_name = byte_unit(max(total_bytes))
    unit, time_name = time_unit(max(points[-1].seconds for points in curves))
    with plotting():
        figure, [axes] = grid(1, 3, height=3.6)
        styles = _line_styles(shown)
        for group, points, (line, colour) in zip(shown, curves, styles, strict=True):
            rounds, scores, sent, seconds = zip(*points, strict=True)
            estimated = any(run.estimated_rounds for run in group.runs)
            suffix = " (partly estimated)" if estimated else ""
            label = _wrap(group.name + suffix, _LEGEND_WIDTH)
            costs = rounds, [nbytes / size for nbytes in sent], [elapsed / unit for elapsed in seconds]
            for axis, x in zip(axes, costs, strict=True):
                axis.fill_between(x, [*map(min, scores)], [*map(max, scores)], color=colour, alpha=0.15)
                curve(axis, x, [*map(fmean, scores)], line, color=colour, label=label)

        sent_label = training_label(simulated=all(map(_is_simulated, shown)))
        labels = "round", f"{sent_label} [{bytes_name}]", f"wall time [{time_name}]"
        for axis, label in zip(axes, labels, strict=True):
            axis.set(xlabel=label, ylabel=score_label if axis is axes[0] else "")
        integer_ticks(axes[0])
        # A logarithmic axis has no place for a run that has sent nothing.
        if 0 < _LINEAR_RANGE * min(total_bytes) < max(total_bytes):
            logarithmic_x(axes[1])
        if len(shown) > 1:
            legend_below(figure, axes[0])
        save_figure(figure, path)


def _plotted_curves(groups: Sequence[RunGroup]) -> tuple[str, list[list[CurvePoint]]]:
    """Return the label of the score to plot, and each group's curve, which is empty if it lacks the score."""
    for key, label in _PLOTTED.items():
        curves = [group.curve_of(key) for group in groups]
        if any(curves):
            return label, curves
    raise ConfigError("-o: no accuracy or loss in these runs that could be drawn")


def _line_styles(groups: Sequence[RunGroup]) -> list[tuple[str, str]]:
    """Return each group's line and colour.

    Each codec has a colour, and gossip has dashes, unless two groups would then look alike.
    """
    from hpc_fl.engine.report.canvas import STACK

    kinds = [group.exchange_kind for group in groups]
    codecs = dict.fromkeys(kind.codec for kind in kinds)
    colours = dict(zip(codecs, cycle(STACK), strict=False))
    styles = [("--" if kind.is_gossip else "-", colours[kind.codec]) for kind in kinds]
    if len(set(styles)) == len(styles):
        return styles
    return list(islice(cycle(product(("-", "--", ":", "-."), STACK)), len(groups)))
