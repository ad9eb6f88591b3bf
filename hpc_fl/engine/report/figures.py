"""The plots of a report: each takes a run and returns a figure, or None when the run has nothing to plot."""

from collections.abc import Sequence
from itertools import chain, cycle, zip_longest
from typing import Any, Final

import numpy as np

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.telemetry.totals import METRICS
from hpc_fl.core.telemetry.units import byte_unit, time_unit
from hpc_fl.engine.report import canvas
from hpc_fl.engine.report.canvas import BLUE, INK, VERMILION, Axes, Figure, curve, grid, integer_ticks, legend
from hpc_fl.engine.report.folder import RunRecords
from hpc_fl.engine.report.history import SPREAD, TIMES

_PANELS: Final[dict[str, dict[str, dict[str, Any]]]] = {
    "test accuracy": {
        "accuracy": {"label": "test", "color": BLUE},
        "model_accuracy": {"label": "own models", "color": INK, "line": "--"},
    },
    "loss": {
        "train_loss": {"label": "training (cohort)", "color": VERMILION, "line": "--"},
        "loss": {"label": "test", "color": BLUE},
    },
}
"""The record keys and line styles of each panel, by the panel's label."""

_OWN_MODELS: Final = (("accuracy", "model_accuracy", "min"), ("loss", "model_loss", "max"))
"""Candidates for the gossip score panel, of which the first that a run has is plotted.

Each is (the consensus model's key, the key of the parties' own models, the statistic that is worst).
"""
_METRIC_COLUMNS: Final = 3


def quality_against_cost(run: RunRecords) -> Figure | None:
    """Plot accuracy and loss against rounds, the bytes of training and wall time."""
    panels = _panels(run)
    if not panels:
        return None
    bytes_per, bytes_name = byte_unit(run.history.end.training)
    seconds_per, seconds_name = time_unit(run.history.end.elapsed)
    # For each column's label: the field of ``Cost`` on its x axis, and the size of its unit.
    costs = {
        "round": ("round", 1.0),
        f"{training_label(simulated=run.totals.simulated)} [{bytes_name}]": ("training", bytes_per),
        f"wall time [{seconds_name}]": ("elapsed", seconds_per),
    }

    figure, axes = grid(len(panels), len(costs), height=2.4 * len(panels) + 0.4, shared=True)
    for row, label in zip(axes, panels, strict=True):
        for axis, x in zip(row, costs.values(), strict=True):
            _draw_panel(axis, run, label, *x)
        row[0].set_ylabel(label)
        legend(row[0])
    for axis, cost in zip(axes[-1], costs, strict=True):
        axis.set_xlabel(cost)
    integer_ticks(axes[-1][0])
    return figure


def training_label(*, simulated: bool) -> str:
    """Return the label of an axis that has the bytes of training."""
    return "parties would send in training" if simulated else "sent in training by all ranks"


def curves(run: RunRecords) -> Figure | None:
    """Plot accuracy and loss against rounds, side by side, for curves.png."""
    panels = _panels(run)
    if not panels:
        return None
    figure, axes = grid(1, len(panels), height=3.3, width=4.7 * len(panels))
    for axis, label in zip(axes[0], panels, strict=True):
        _draw_panel(axis, run, label)
        axis.set(xlabel="round", ylabel=label)
        integer_ticks(axis)
        legend(axis)
    return figure


def _panels(run: RunRecords) -> list[str]:
    """Return the labels of the panels for which the run has data."""
    return [label for label, keys in _PANELS.items() if any(run.series(key)[1] for key in keys)]


def _draw_panel(axis: Axes, run: RunRecords, label: str, x: str = "round", unit: float = 1.0) -> None:
    """Draw the lines of the panel ``label`` against the cost ``x``, which is divided by ``unit``."""
    for key, style in _PANELS[label].items():
        costs, values = run.series(key, x)
        if values:
            estimated = run.estimated_rounds and key in ("accuracy", "loss")
            named = {"label": "test, partly estimated" if estimated else style["label"] + _sampling(run, key)}
            curve(axis, [cost / unit for cost in costs], values, **style | named)


def _sampling(run: RunRecords, key: str) -> str:
    """Return the end of a score's label, which says whether its values come from a sample."""
    if key not in run.totals.ever_sampled:
        return ""
    return ", sampled" if key in run.totals.sampled else ", sampled before the end"


def user_metrics(run: RunRecords) -> Figure | None:
    """Plot each of the user's evaluation metrics against rounds."""
    keys = [key for key in run.totals.metrics if run.series(key)[1]]
    if not keys:
        return None
    columns = min(len(keys), _METRIC_COLUMNS)
    rows = ceil_div(len(keys), columns)
    figure, axes = grid(rows, columns, height=2.6 * rows + 0.4)
    for axis, key in zip_longest(chain(*axes), keys):
        if key is None:
            axis.set_visible(False)
            continue
        curve(axis, *run.series(key), color=BLUE)
        axis.set_xlabel("round")
        axis.set_ylabel(
            key.replace(METRICS, "", 1) + _sampling(run, key).replace(", ", ",\n"), parse_math=False
        )
        integer_ticks(axis)
    return figure


def party_spread(run: RunRecords) -> Figure | None:
    """Plot the minimum, mean, maximum and standard deviation of per-party accuracy against rounds."""
    rows = _spreads(run, "party_accuracy")
    if not rows:
        return None
    figure, [[axis]] = grid(1, 1, height=3.2)
    _draw_spread(axis, rows, "party", "min", _sampling(run, "party_accuracy"))
    axis.set(xlabel="round", ylabel=f"accuracy on own {run.party_samples}")
    integer_ticks(axis)
    canvas.legend_beside(axis)
    return figure


def consensus(run: RunRecords) -> Figure | None:
    """Plot the consensus distance against rounds, next to the scores of the parties' own models."""
    rounds, distances = run.series("consensus_distance")
    if not distances:
        return None
    shown = next((panel for panel in _OWN_MODELS if _spreads(run, panel[1])), None)
    figure, [[axis, *others]] = grid(1, 2 if shown else 1, height=3.4)
    curve(axis, rounds, distances, color=BLUE)
    # The distance decays geometrically, so use a log scale, which cannot show 0.
    if any(distance > 0 for distance in distances):
        axis.set_yscale("log", nonpositive="mask")
    axis.set(xlabel="round", ylabel="consensus distance")
    integer_ticks(axis)

    if shown is not None:
        key, models, worst = shown
        _draw_spread(others[0], _spreads(run, models), "model", worst, _sampling(run, models))
        label = "consensus model, partly estimated" if run.estimated_rounds else "consensus model"
        curve(others[0], *run.series(key), color=INK, markersize=2.5, label=label)
        others[0].set(xlabel="round", ylabel=f"{key} on held-out samples")
        integer_ticks(others[0])
        legend(others[0])
    return figure


def _spreads(run: RunRecords, key: str) -> list[tuple[float, ...]]:
    """Return (round, min, mean, max, std) of a per-party score, for each round in which all are finite."""
    return list(zip(*map(run.history.series[key].column, ("round", *SPREAD)), strict=True))


def _draw_spread(axis: Axes, rows: list[tuple[float, ...]], noun: str, worst: str, sampling: str) -> None:
    """Plot the mean and bands of non-empty ``rows``, labelled with ``noun``. ``worst`` is "min" or "max"."""
    x, low, mean, high, deviation = canvas.downsample(*zip(*rows, strict=True))
    below = [max(bound, centre - std) for bound, centre, std in zip(low, mean, deviation, strict=True)]
    above = [min(bound, centre + std) for bound, centre, std in zip(high, mean, deviation, strict=True)]
    axis.fill_between(x, low, high, color=BLUE, alpha=0.13, linewidth=0, label=f"worst to best {noun}")
    axis.fill_between(
        x, below, above, color=BLUE, alpha=0.27, linewidth=0, label="mean ± 1 standard deviation"
    )
    curve(axis, x, mean, color=BLUE, label=f"mean{sampling}")
    end = low if worst == "min" else high
    curve(axis, x, end, "--", color=VERMILION, markersize=2.5, label=f"worst {noun}{sampling}")


def time_by_phase(run: RunRecords) -> Figure | None:
    """Plot the time of each round as bars stacked by phase."""
    phases = [phase for phase, seconds in run.totals.phase_seconds.items() if seconds > 0]
    if not phases:
        return None
    times = run.history.series[TIMES]
    ranges = canvas.bins(len(times))
    whole = canvas.means(times.column("round_seconds"), ranges)
    scale, unit = (1e3, "ms") if max(whole) < 1 else (1.0, "s")
    stacks = {phase: [scale * mean for mean in canvas.means(times.column(phase), ranges)] for phase in phases}

    figure, [[axis]] = grid(1, 1, height=3.2)
    # Each bar is centred on the rounds that it averages, and spans them.
    x = canvas.means(times.column("round"), ranges)
    marks: dict[str, Any] = {"linestyle": "", "marker": "_", "color": INK, "markeredgewidth": 1.5}
    axis.plot(x, [scale * value for value in whole], label="whole round", **marks)
    # The first range starts at 0, so its end is the rows of a bar. Each row stands for ``step`` rounds.
    _stack(axis, x, stacks, 0.84 * ranges[0][1] * times.step)
    axis.set(xlabel="round", ylabel=f"time of a round [{unit}]")
    canvas.legend_beside(axis)
    return figure


def bytes_by_rank(run: RunRecords) -> Figure | None:
    """Plot the total bytes sent by each rank as bars stacked by kind of traffic."""
    by_rank = run.totals.bytes_by_rank
    by_kind = run.totals.bytes_sent
    if not any(by_rank):
        return None
    size, unit = byte_unit(max(by_rank))
    ranks = len(by_rank)
    # The kinds with the most bytes come first. A list is padded if its kind was sent by fewer ranks.
    stacks = {
        kind: [value / size for value in by_kind[kind]] + [0.0] * (ranks - len(by_kind[kind]))
        for kind in sorted(by_kind, key=lambda kind: -sum(by_kind[kind]))
    }
    figure, [[axis]] = grid(1, 1, height=3.0, width=min(canvas.WIDTH, 3.4 + 0.5 * ranks))
    _stack(axis, list(range(ranks)), stacks, 0.6 if ranks < 50 else 1.0)
    axis.set(xlabel="rank", ylabel=f"sent in the whole run [{unit}]", xlim=(-0.7, ranks - 0.3))
    canvas.legend_beside(axis)
    return figure


def stages(run: RunRecords) -> Figure | None:
    """Plot the planned and the measured timeline of the last pipeline-parallel step."""
    steps = run.events_of("StagesRan")
    if not steps:
        return None
    figure, axes = grid(2, 1, height=3.6, shared=True)
    for [axis], name in zip(axes, ("planned", "measured"), strict=True):
        draw_step(axis, steps[-1][name])
        axis.set_ylabel(f"device, {name}")
    axes[-1][0].set_xlabel("time in the step [ms]")
    canvas.legend_beside(axes[0][0])
    return figure


_KINDS: Final = {"forward": BLUE, "backward": VERMILION, "inputs": VERMILION, "weights": "#E69F00"}


def draw_step(axis: Axes, step: Sequence[tuple[int, str, int, float, float]]) -> None:
    """Draw a pipeline timeline: one row per device, and one bar per task, labelled with its micro-batch."""
    # A task is (device, kind, micro-batch, start, end), with times in seconds.
    for kind in dict.fromkeys(task[1] for task in step):
        tasks = [task for task in step if task[1] == kind]
        begins = [1e3 * start for _, _, _, start, _ in tasks]
        lengths = [1e3 * (end - start) for _, _, _, start, end in tasks]
        devices = [task[0] for task in tasks]
        microbatches = [str(task[2]) for task in tasks]
        style: dict[str, Any] = {"color": _KINDS[kind], "edgecolor": "white", "label": kind}
        bars = axis.barh(devices, lengths, height=0.8, left=begins, **style)
        axis.bar_label(bars, microbatches, label_type="center", color="white", fontsize=7)
    axis.set_yticks(sorted({task[0] for task in step}))
    axis.invert_yaxis()


def _stack(axis: Axes, x: Sequence[float], stacks: dict[str, list[float]], width: float) -> None:
    """Draw stacked bars at ``x``. Colours repeat if there are more parts than colours."""
    # A NaN after each bar lets all bars of a colour be one artist, which matplotlib draws much faster.
    edges = np.add.outer(x, (-width / 2, width / 2, np.nan)).ravel()
    bottom = np.zeros(len(edges))
    for (name, heights), colour in zip(stacks.items(), cycle(canvas.STACK), strict=False):
        top = bottom + np.repeat(heights, 3)
        axis.fill_between(edges, bottom, top, color=colour, linewidth=0, label=name)
        bottom = top
    axis.set_ylim(0)
    axis.grid(visible=False, axis="x")
    integer_ticks(axis)
