"""The plot of held-out loss against wall time, with one panel for each link."""

import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from benchmarks.time_to_loss.methods import FREE, METHODS
from benchmarks.time_to_loss.protocol import DENSE, RANKS, Curve
from benchmarks.time_to_loss.results import Link
from hpc_fl.cluster.netlab.namespaces import bits_per_second
from hpc_fl.engine.report.canvas import GREY, INK, STACK, Axes, grid, plotting, save_figure

_COLOURS: Final = (
    INK,
    "#6B7280",
    "#8C6D31",
    "#B08968",
    STACK[4],
    STACK[1],
    STACK[5],
    STACK[2],
    STACK[0],
    STACK[3],
    GREY,
)


def draw(links: Sequence[Link], title: str, path: Path) -> None:
    """Save the plot, or raise :class:`ConfigError` if ``path`` cannot be written."""
    with plotting():
        figure, [axes] = grid(1, len(links), height=5.6, shared=True)
        for axis, link in zip(axes, links, strict=True):
            _panel(axis, link)
        axes[0].set_ylabel("held-out loss (lower is better)")
        figure.suptitle(title, fontweight="bold")
        save_figure(figure, path)


def _panel(axis: Axes, link: Link) -> None:
    target = link.outcomes[DENSE].target
    colours = dict(zip(METHODS, _COLOURS, strict=True))
    for name in sorted(link.timings, key=lambda name: link.seconds(name) or math.inf):
        steps, losses = zip(*_mean_curve(link.outcome(name).curves), strict=True)
        seconds = link.seconds(name)
        ours = METHODS[name].ours
        if name == FREE:
            line = ":"
        elif ours:
            line = "-"
        else:
            line = "--"
        style: dict[str, Any] = {"color": colours[name], "linewidth": 2.2 if ours else 1.4}
        style["zorder"] = 2 if ours else 3  # The dense curves nearly coincide, so dashes are in front.
        label = f"{name}: not reached" if seconds is None else f"{name}: {seconds:.0f} s"
        axis.plot([link.timings[name].until(step) for step in steps], losses, line, label=label, **style)
        if seconds is not None:
            axis.plot(
                seconds, target, "o", color=colours[name], markeredgecolor="white", markersize=8, zorder=4
            )

    axis.axhline(target, color=INK, linewidth=0.8)
    place = axis.get_yaxis_transform()
    axis.annotate("target", (0.01, target), (0, -11), xycoords=place, textcoords="offset points")
    axis.set(
        xscale="log", xlabel="wall time in seconds (log scale)", title=f"{RANKS} hosts, {_speed(link.rate)}"
    )
    axis.margins(y=0.08)
    low, high = axis.get_xlim()
    round_numbers = [digit * 10.0**power for power in range(-3, 6) for digit in (1, 2, 5)]
    ticks = [tick for tick in round_numbers if low <= tick <= high]
    axis.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    axis.minorticks_off()
    heading = "Mean time to the target (dots), fastest first"
    axis.legend(title=heading, loc="upper center", bbox_to_anchor=(0.5, -0.16), ncols=2)


def _mean_curve(curves: Sequence[Curve]) -> list[tuple[int, float]]:
    """Return (step, mean loss) pairs. A seed that has stopped counts with its last loss."""
    longest: Curve = max(curves, key=len)
    return [
        (point.step, fmean(curve[min(index, len(curve) - 1)].loss for curve in curves))
        for index, point in enumerate(longest)
    ]


def _speed(rate: str) -> str:
    bits = bits_per_second(rate)
    if bits is None:
        return "unshaped link"
    return f"{bits / 1e9:g} Gbit/s" if bits >= 1e9 else f"{bits / 1e6:g} Mbit/s"
