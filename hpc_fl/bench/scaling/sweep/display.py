"""The table and the figure of a sweep. Both say whether a point is measured or predicted.

A curve is a series of jobs that differ in their number of ranks. Its anchor is the measured job that its
prediction continues.
"""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from itertools import cycle, product
from math import isnan
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rich.table import Table

from hpc_fl.bench.scaling.sweep.curves import MEASURED, SHARED_CORES, Curve, RoundTime, ranks_in_words
from hpc_fl.bench.scaling.sweep.workload import NONE, Point
from hpc_fl.cluster.prediction.round_clock import PARTS
from hpc_fl.core.own_files import require_output, require_own
from hpc_fl.core.telemetry.track import say
from hpc_fl.core.telemetry.units import format_bytes, format_seconds, plain_table
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Style = Mapping[str, Any]
_PART_COLOURS: Final = ("#3B4A5A", "#8E6BBF", "#E4572E", "#C9CED6")
_MEASURED: Final[Style] = {"markersize": 5}
_PREDICTED: Final[Style] = {"markersize": 5, "linestyle": "--", "linewidth": 1.2, "markerfacecolor": "white"}
_SHARED: Final[Style] = {"marker": "x", "linestyle": ""}
_IDEAL: Final[Style] = {"color": "black", "linestyle": ":", "linewidth": 1.3}
_TOLERATED_NOISE: Final = 0.1
_WIDTH_OF_CURVES: Final = 14.0
_WIDTH_OF_BARS: Final = 10.0
_CHARACTERS_PER_INCH: Final = 12.8


def table_of(curves: Sequence[Curve], *, with_accuracy: bool) -> Table:
    """Return a table with a heading for each series, and a row for each of its numbers of ranks."""
    titles = ["", "ranks", "round", "speed-up", "efficiency", *PARTS, "a rank sends"]
    table = plain_table(*titles, *(["to the accuracy"] if with_accuracy else []))
    for curve in curves:
        table.add_row(curve.title)
        for time in (*curve.measured, *curve.predicted):
            cells = [f"  {time.source}", f"{time.point.ranks:,}", format_seconds(time.seconds)]
            cells += [f"{curve.speed_up(time):.2f}", f"{curve.efficiency(time):.0%}"]
            cells += [*(f"{part / time.seconds:.0%}" for part in time.parts), format_bytes(time.nbytes)]
            if with_accuracy and time in curve.measured:
                learned = float(time.row["learned"])
                cells.append("not reached" if isnan(learned) else format_seconds(learned))
            table.add_row(*cells)
    return table


def facts(curves: Sequence[Curve]) -> list[str]:
    """Return sentences on where and with which parties the points were measured, and on the predictions."""
    times = [time for curve in curves for time in curve.measured]
    largest = max(times, key=lambda time: time.point.ranks)
    hosts = int(largest.row["hosts"])
    devices = "GPUs" if largest.row["device"] == "cuda" else "CPUs"
    place = "one node" if hosts == 1 else f"up to {hosts} nodes"
    if rates := sorted({time.point.link for time in times} - {NONE}):
        place = f"one machine, divided into virtual hosts with links of {' or '.join(rates)}"
    hardware = " and ".join(sorted({time.row["hardware"] for time in times if time.row.get("hardware")}))
    if hardware:
        place += f" ({hardware})"

    sentences = [f"Measured on the {devices} of {place}."]
    sentences += dict.fromkeys(filter(None, (time.row.get("about_parties") for time in times)))
    rounds = int(largest.row["rounds"]) - 1
    sentences.append(f"A measurement is the median of {rounds} rounds, and its thin line their range.")
    return [*sentences, *dict.fromkeys(curve.note for curve in curves if curve.predicted)]


def advice(curves: Sequence[Curve]) -> list[str]:
    """Return sentences for the console on how to improve the sweep. They do not belong in a figure."""
    times = [time for curve in curves for time in curve.measured]
    sentences = [curve.advice if curve.predicted else curve.note for curve in curves]
    if any(time.source == SHARED_CORES for time in times):
        sentences.append(
            "Ranks on shared cores cannot show a speed-up, so the prediction ignores those jobs."
        )
    if (noise := _noise(times)) > _TOLERATED_NOISE:
        sentences.append(
            f"Equal local training differed by up to {noise:.0%} between jobs; more turns= reduce that."
        )
    return list(dict.fromkeys(filter(None, sentences)))


def _noise(times: Sequence[RoundTime]) -> float:
    """Return the largest relative difference in computing between jobs that differ only in their codec."""
    alike: dict[Point, list[float]] = {}
    for time in times:
        alike.setdefault(replace(time.point, codec=""), []).append(float(time.row["computing"]))
    return max(max(seconds) / min(seconds) - 1 for seconds in alike.values())


def figure_paths(given: str, table: Path) -> list[Path]:
    """Return the figure's files: the given one, or else a PNG and a PDF beside the table.

    Raises :class:`ConfigError` if the file could not be written, so that a long sweep does not end with that.
    """
    if find_spec("matplotlib") is None:
        if given:
            raise ConfigError("figure: needs the package matplotlib; install it, or remove the option")
        say("No figure will be drawn, because the package matplotlib is missing.")
        return []
    from matplotlib.backend_bases import FigureCanvasBase

    path = Path(given) if given else table.with_suffix(".png")
    if (path.suffix[1:].lower() or "png") not in FigureCanvasBase.get_supported_filetypes():
        raise ConfigError(f"figure: got {path}, expected a file such as scaling.png, .svg or .pdf")
    paths = [path] if given else [path, path.with_suffix(".pdf")]
    for file in paths:
        require_output("figure", file, [table])
        if not given:  # The figures beside an earlier sweep's table are that sweep's.
            require_own(file, lambda _: table.exists(), "or name the figure with plot=")
    return paths


def draw(curves: Sequence[Curve], paths: Sequence[Path]) -> None:
    """Plot speed-up, efficiency and the parts of a round, in one row for each kind of scaling.

    Two points make no curve. If no series has more, the figure shows only the parts of their rounds.
    """
    from matplotlib import rc_context

    from hpc_fl.engine.report import canvas

    by_scaling: dict[str, list[Curve]] = {}
    for curve in curves:
        by_scaling.setdefault(curve.scaling, []).append(curve)
    groups = list(by_scaling.values())
    has_curves = any(curve.predicted or len(curve.measured) > 2 for curve in curves)
    with canvas.plotting(), rc_context({"pdf.fonttype": 42}):  # Publishers reject fonts of type 3.
        height = max(3.6, 0.6 * max(map(len, groups)))
        make_figure = _figure_of_curves if has_curves else _figure_of_bars
        figure = make_figure(groups, height)

        sizes = " or ".join(f"{n:,}" for n in sorted({int(curve.anchor.row["n"]) for curve in curves}))
        model = f"{curves[0].anchor.row.get('name') or 'Training'}, {sizes} parameters."
        columns = round(_CHARACTERS_PER_INCH * figure.get_figwidth())
        caption = textwrap.fill(" ".join([model, *facts(curves)]), columns)
        figure.suptitle(canvas.literal(caption), x=0.005, horizontalalignment="left", fontsize="medium")
        for path in paths:
            canvas.save_figure(figure, path)


def _figure_of_bars(groups: Sequence[Sequence[Curve]], height: float) -> Figure:
    """Return a figure with one panel for each kind of scaling, side by side."""
    from hpc_fl.engine.report import canvas

    figure, (panels,) = canvas.grid(1, len(groups), height=1.4 + height, width=_WIDTH_OF_BARS)
    for group, panel in zip(groups, panels, strict=True):
        _draw_parts(panel, group, _workload_title(group))
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=len(PARTS))
    return figure


def _figure_of_curves(groups: Sequence[Sequence[Curve]], height: float) -> Figure:
    """Return a figure with a row of three panels for each kind of scaling."""
    from hpc_fl.engine.report import canvas

    curves = [curve for group in groups for curve in group]
    colours = (*canvas.STACK, "#332288")  # The default sweep has eight exchanges.
    looks = cycle({"color": colour, "marker": marker} for marker, colour in product("os^D", colours))
    styles = dict(zip(dict.fromkeys(curve.label for curve in curves), looks, strict=False))
    figure, panels = canvas.grid(len(groups), 3, height=1.4 + height * len(groups), width=_WIDTH_OF_CURVES)
    for group, (speed_up, efficiency, parts) in zip(groups, panels, strict=True):
        _draw_speed_up(speed_up, group, styles)
        _draw_efficiency(efficiency, group, styles)
        _draw_parts(parts, group, "Time of a round")

    grey = {"color": canvas.INK, "marker": "o"}
    # The legend's entries are empty lines: one for each series, and one for each style that occurs.
    keys: dict[str, Style] = {**styles, MEASURED: grey, "predicted": {**grey, **_PREDICTED}, "ideal": _IDEAL}
    if not any(curve.predicted for curve in curves):
        del keys["predicted"], keys[MEASURED]
    if any(time.source == SHARED_CORES for curve in curves for time in curve.measured):
        keys[SHARED_CORES] = {**grey, **_SHARED}
    handles = [panels[0][0].plot([], [], label=label, **style)[0] for label, style in keys.items()]
    figure.legend(handles=handles, loc="outside lower left", ncols=3)
    figure.legend(*panels[0][2].get_legend_handles_labels(), loc="outside lower right", ncols=2)
    return figure


def _workload_title(curves: Sequence[Curve]) -> str:
    counts = sorted({curve.anchor.point.parties for curve in curves})
    parties = f"{' or '.join(map(str, counts))} {'party' if counts == [1] else 'parties'}"
    if curves[0].scaling != "weak":
        return f"Strong scaling: {parties}"
    party_ranks = int(curves[0].anchor.row.get("party_ranks") or 1)
    return f"Weak scaling: {parties} per {'rank' if party_ranks == 1 else ranks_in_words(party_ranks)}"


def _draw_speed_up(axis: Axes, curves: Sequence[Curve], styles: Mapping[str, Style]) -> None:
    ranks = _draw_curves(axis, curves, styles, Curve.speed_up)
    quantity = "scaled speed-up" if curves[0].scaling == "weak" else "speed-up"
    for first in {curve.measured[0].point.ranks for curve in curves}:
        axis.plot([first, ranks[-1]], [1, ranks[-1] / first], **_IDEAL)
    baselines = " or ".join(sorted({curve.baseline for curve in curves}))
    axis.set(title=_workload_title(curves), ylabel=f"{quantity} over {baselines}")
    axis.set_yscale("log", base=2)
    axis.yaxis.set_major_formatter("{x:g}")


def _draw_efficiency(axis: Axes, curves: Sequence[Curve], styles: Mapping[str, Style]) -> None:
    _draw_curves(axis, curves, styles, lambda curve, time: 100 * curve.efficiency(time))
    axis.axhline(100, **_IDEAL)
    axis.set(title="Parallel efficiency", ylabel="% of the ideal speed-up")
    axis.set_ylim(0, max(105, axis.get_ylim()[1]))


def _draw_curves(
    axis: Axes,
    curves: Sequence[Curve],
    styles: Mapping[str, Style],
    value: Callable[[Curve, RoundTime], float],
) -> list[int]:
    """Plot a value against the ranks, shade the range that is only predicted, and return all rank counts."""
    for curve in curves:
        on_own_cores = [time for time in curve.measured if time.source == MEASURED]
        on_shared_cores = [time for time in curve.measured if time.source == SHARED_CORES]
        # The dashed line of a prediction starts at the measured job that it continues.
        continued = [curve.anchor, *curve.predicted] if curve.predicted else []
        for times, style in ((continued, _PREDICTED), (on_own_cores, _MEASURED), (on_shared_cores, _SHARED)):
            points = [time.point.ranks for time in times], [value(curve, time) for time in times]
            axis.plot(*points, **{**styles[curve.label], **style})
        for time in curve.measured:  # Both values are inversely proportional to the round's time.
            high, low = (value(curve, time) * time.seconds / seconds for seconds in time.extremes)
            axis.vlines(time.point.ranks, high, low, color=styles[curve.label]["color"], linewidth=1)

    ranks = sorted({time.point.ranks for curve in curves for time in (*curve.measured, *curve.predicted)})
    if (measured := max(curve.measured[-1].point.ranks for curve in curves)) < ranks[-1]:
        axis.axvspan(measured, ranks[-1], color="#F1F3F5", zorder=0)
        axis.text(ranks[-1], 0.015, "predicted ", transform=axis.get_xaxis_transform(), ha="right")
    axis.set_xscale("log", base=2)
    axis.set_xticks(ranks, map(str, ranks), rotation=90 if ranks[-1] > 500 else 0)
    axis.set(xlabel="ranks")
    return ranks


def _jobs_with_bars(curve: Curve) -> list[RoundTime]:
    """Return the largest measured and predicted jobs, or without a prediction the smallest and largest."""
    first, *larger = curve.measured
    return [curve.measured[-1], curve.predicted[-1]] if curve.predicted else [first, *larger[-1:]]


def _draw_parts(axis: Axes, curves: Sequence[Curve], title: str) -> None:
    """Draw stacked bars for two jobs of each series. A predicted job's bar is hatched."""
    # Each bar's vertical position and job. The two bars of a series lie on either side of its tick.
    bars = [
        (place + offset, time)
        for place, curve in enumerate(curves)
        for offset, time in zip((-0.2, 0.2), _jobs_with_bars(curve), strict=False)
    ]
    longest = max(max(time.seconds, time.extremes[1]) for _, time in bars)
    scale, unit = (1e3, "ms") if longest < 2 else (1.0, "s")
    for index, (height, time) in enumerate(bars):
        is_predicted = time.source not in (MEASURED, SHARED_CORES)
        widths = [scale * part for part in time.parts]
        starts = [sum(widths[:before]) for before in range(len(widths))]
        look: Style = {"hatch": "////", "edgecolor": "white", "linewidth": 0} if is_predicted else {}
        labels = list(PARTS) if index == 0 else None  # Only one bar enters the legend.
        axis.barh([height] * len(PARTS), widths, 0.36, starts, color=_PART_COLOURS, label=labels, **look)

        if is_predicted:
            remark = ", predicted"
        elif time.source == SHARED_CORES:
            remark = ", shared cores"
        else:
            remark = ""
        text = f" {ranks_in_words(time.point.ranks)}{remark}"
        least, most = (time.seconds, time.seconds) if is_predicted else time.extremes
        axis.hlines(height, scale * least, scale * most, color="black", linewidth=1)
        axis.text(scale * most, height, text, va="center", fontsize="x-small")

    axis.set_yticks(range(len(curves)), [textwrap.fill(curve.label, 26) for curve in curves])
    axis.set(title=title, xlabel=f"{unit} per round", xlim=(0, 1.45 * scale * longest))
    axis.invert_yaxis()
    axis.grid(visible=False, axis="y")
