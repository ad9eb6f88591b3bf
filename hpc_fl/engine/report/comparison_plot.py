"""The plot with which ``hpc-fl compare`` compares runs."""

import re
from collections.abc import Sequence
from itertools import compress, cycle, islice, product
from pathlib import Path
from statistics import fmean
from textwrap import fill
from typing import Final

from hpc_fl.core.telemetry.units import byte_unit, time_unit
from hpc_fl.engine.report import canvas
from hpc_fl.engine.report.canvas import (
    STACK,
    curve,
    grid,
    integer_ticks,
    legend_below,
    literal,
    logarithmic_x,
    plotting,
)
from hpc_fl.engine.report.figures import training_label
from hpc_fl.engine.report.groups import AUTOMATIC_KEYS, COMMON_NAMES, CurvePoint, RunGroup, setting_keys
from hpc_fl.errors import ConfigError

_LEGEND_WIDTH: Final = 120
"""The characters of a legend's row that fit the width of a figure."""
_LINEAR_RANGE: Final = 10
"""The largest ratio between two runs' bytes that a linear axis shows."""
_PLOTTED: Final = {"accuracy": "test accuracy", "loss": "test loss", "train_loss": "train loss"}
"""The label of each score that a plot can show. It shows the first that any group has."""
_LINES: Final = ("-", "--", ":", "-.")
_FIRST_KEYS: Final = ("exchange.topology", "exchange.codec")
_NEEDS_KEY: Final = re.compile(r"null|true|false|auto|none|all|[-+.\d\[{].*", re.DOTALL)
"""The values that mean nothing without their key, such as numbers."""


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
    score_label, all_curves = _plotted_curves(groups)
    shown = list(compress(groups, all_curves))
    curves = list(filter(None, all_curves))
    estimated = [any(run.estimated_rounds for run in group.runs) for group in shown]

    # A curve's last point has its largest costs.
    total_bytes = [points[-1].sent for points in curves]
    size, bytes_name = byte_unit(max(total_bytes))
    unit, time_name = time_unit(max(points[-1].seconds for points in curves))
    with plotting():
        figure, [axes] = grid(1, 3, height=3.6)
        styles = _line_styles(shown)
        names = short_labels(shown)
        for name, is_estimated, points, (line, colour) in zip(names, estimated, curves, styles, strict=True):
            rounds, scores, sent, seconds = zip(*points, strict=True)
            label = literal(
                fill(f"{name} ~" if is_estimated else name, _LEGEND_WIDTH, break_on_hyphens=False)
            )
            costs = rounds, [nbytes / size for nbytes in sent], [elapsed / unit for elapsed in seconds]
            for axis, x in zip(axes, costs, strict=True):
                axis.fill_between(
                    x, [*map(min, scores)], [*map(max, scores)], color=colour, alpha=0.12, linewidth=0
                )
                curve(
                    axis,
                    x,
                    [*map(fmean, scores)],
                    line,
                    color=colour,
                    label=label,
                    marker="o",
                    markevery=[-1],
                )

        sent_label = training_label(simulated=all(group.is_simulated for group in shown))
        labels = "round", f"{sent_label} [{bytes_name}]", f"wall time [{time_name}]"
        for axis, label in zip(axes, labels, strict=True):
            axis.set(xlabel=label, ylabel=score_label if axis is axes[0] else "")
        integer_ticks(axes[0])
        # A logarithmic axis has no place for a run that has sent nothing.
        if 0 < _LINEAR_RANGE * min(total_bytes) < max(total_bytes):
            logarithmic_x(axes[1])
        if len(shown) > 1 or any(estimated):
            legend_below(figure, axes[0], "~ partly estimated" if any(estimated) else None)
        canvas.save_figure(figure, path)


def _plotted_curves(groups: Sequence[RunGroup]) -> tuple[str, list[list[CurvePoint]]]:
    """Return the label of the score to plot, and each group's curve, which is empty if it lacks the score."""
    for key, label in _PLOTTED.items():
        curves = [group.curve_of(key) for group in groups]
        if any(curves):
            return label, curves
    raise ConfigError("-o: no accuracy or loss in these runs that could be drawn")


def short_labels(groups: Sequence[RunGroup]) -> list[str]:
    """Name each group by the values of its settings, as in "ring, fourbit, lr=0.1"."""
    keys = setting_keys(groups)
    keys = [*(key for key in _FIRST_KEYS if key in keys), *(key for key in keys if key not in _FIRST_KEYS)]
    # The executor and the threads are named only if nothing else tells two groups apart.
    for named_keys in ([key for key in keys if key not in AUTOMATIC_KEYS], keys):
        labels = [_short_label(group, named_keys) for group in groups]
        if len(set(labels)) == len(groups):
            return labels
    return [group.name for group in groups]


def _short_label(group: RunGroup, keys: Sequence[str]) -> str:
    last_words = [key.rpartition(".")[2] for key in keys]
    parts = []
    for key, last_word in zip(keys, last_words, strict=True):
        if key not in group.settings:
            continue
        value = COMMON_NAMES.get((key, group.settings[key]), group.settings[key])
        if _NEEDS_KEY.fullmatch(value):
            value = f"{last_word if last_words.count(last_word) == 1 else key}={value}"
        parts.append(value)
    return ", ".join(parts) or group.name


def _line_styles(groups: Sequence[RunGroup]) -> list[tuple[str, str]]:
    """Return each group's line and colour.

    Each codec has a colour, and each topology a pattern of dashes, unless two groups would then look alike.
    """
    kinds = [group.exchange_kind for group in groups]
    codecs = dict.fromkeys(kind.codec for kind in kinds)
    topologies = dict.fromkeys(["null", *(kind.topology for kind in kinds)])  # An allreduce is solid.
    colours = dict(zip(codecs, cycle(STACK), strict=False))
    lines = dict(zip(topologies, cycle(_LINES), strict=False))
    styles = [(lines[kind.topology], colours[kind.codec]) for kind in kinds]
    if len(set(styles)) == len(styles):
        return styles
    return list(islice(cycle(product(_LINES, STACK)), len(groups)))
