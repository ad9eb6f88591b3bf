"""Tables and a plot of predicted round times."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from rich.table import Table

from hpc_fl.cluster.prediction.forecast import RoundForecast
from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.core.telemetry.units import format_bytes, format_seconds, plain_table

PHASES: Final = ("compute", "encode", "exchange")
_WIDTH: Final = 30
"""Characters of the longest bar."""
_SHADES: Final = "█▓░"


def forecast_table(rounds: Sequence[RoundForecast]) -> Table:
    """Return a table with one row per forecast: its phases, total time, bytes and rounds to consensus."""
    table = plain_table("codec", "by", *PHASES, "round", "sent", "consensus", words=2)
    for one in rounds:
        phases = [format_seconds(getattr(one, phase)) for phase in PHASES]
        after = {None: "", 1: "1 round"}.get(one.agreed_after, f"{one.agreed_after} rounds")
        sent = format_bytes(one.nbytes)
        table.add_row(one.codec, one.how, *phases, format_seconds(one.seconds), sent, after)
    return table


def growth_table(by_ranks: Mapping[int, RoundForecast]) -> Table:
    """Return a table of the round time at each rank count, with a stacked bar of its phases."""
    longest = max(one.seconds for one in by_ranks.values()) or 1.0
    table = plain_table(
        "ranks", "round", f"{_SHADES[0]} compute {_SHADES[1]} encode {_SHADES[2]} exchange", words=0
    )
    table.columns[-1].justify = "left"
    for ranks, one in by_ranks.items():
        bar = ""
        drawn = 0
        until = 0.0
        for shade, phase in zip(_SHADES, PHASES, strict=True):
            until += getattr(one, phase)
            end = round(_WIDTH * until / longest)
            bar = bar + shade * (end - drawn)
            drawn = end
        table.add_row(str(ranks), format_seconds(one.seconds), bar)
    return table


def machine_table(machine: Machine) -> Table:
    """Return a table of the machine's speeds, each with its interval and its source."""
    table = plain_table("", "value", "90% within", "", "")
    for name, one, scale, unit in machine.estimates():
        within = "" if one.low == one.high else f"{_plain(one.low * scale)} to {_plain(one.high * scale)}"
        table.add_row(name, _plain(one.value * scale), within, unit, one.source)
    return table


def _plain(value: float) -> str:
    return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"


def draw(by_ranks: Mapping[int, Sequence[RoundForecast]], path: Path) -> None:
    """Plot the configured round's phases, and every alternative's communication time, against the rank count.

    Raises :class:`HpcFlError` if matplotlib is missing or the file cannot be written.
    """
    from hpc_fl.engine.report.canvas import INK, STACK, grid, legend_beside, plotting, save_figure

    ranks = list(by_ranks)
    first = [found[0] for found in by_ranks.values()]
    others: dict[str, list[tuple[int, float]]] = {}
    for count, found in by_ranks.items():
        for one in found:
            others.setdefault(f"{one.codec}, {one.how}", []).append((count, one.encode + one.exchange))
    with plotting():
        figure, ((phases, whole),) = grid(1, 2, 4.2, width=14.0)
        parts = [[getattr(one, phase) for one in first] for phase in PHASES]
        phases.stackplot(ranks, parts, labels=PHASES, colors=STACK)
        phases.set(title=f"A round by phase: {first[-1].codec}, {first[-1].how}")
        for index, (name, points) in enumerate(others.items()):
            colour = (INK, *STACK)[index % (1 + len(STACK))]
            whole.plot(*zip(*points, strict=True), "o-", color=colour, markersize=3, label=name)
        whole.set(title="Encoding and exchange, by codec and collective", yscale="log")
        for axis in (phases, whole):
            axis.set(xlabel="ranks", ylabel="seconds")
            axis.set_xscale("log", base=2)
            axis.xaxis.set_major_formatter("{x:g}")
            legend_beside(axis)
        save_figure(figure, path)
