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
    for forecast in rounds:
        phases = [format_seconds(getattr(forecast, phase)) for phase in PHASES]
        consensus = {None: "", 1: "1 round"}.get(forecast.agreed_after, f"{forecast.agreed_after} rounds")
        sent = format_bytes(forecast.nbytes)
        table.add_row(
            forecast.codec, forecast.how, *phases, format_seconds(forecast.seconds), sent, consensus
        )
    return table


def growth_table(by_ranks: Mapping[int, RoundForecast]) -> Table:
    """Return a table of the round time at each rank count, with a stacked bar of its phases."""
    longest = max(forecast.seconds for forecast in by_ranks.values()) or 1.0
    table = plain_table(
        "ranks", "round", f"{_SHADES[0]} compute {_SHADES[1]} encode {_SHADES[2]} exchange", words=0
    )
    table.columns[-1].justify = "left"
    for ranks, forecast in by_ranks.items():
        # The phases' ends are rounded, and not their lengths, so that rounding errors do not add up.
        bar = ""
        drawn = 0
        elapsed = 0.0
        for shade, phase in zip(_SHADES, PHASES, strict=True):
            elapsed += getattr(forecast, phase)
            end = round(_WIDTH * elapsed / longest)
            bar = bar + shade * (end - drawn)
            drawn = end
        table.add_row(str(ranks), format_seconds(forecast.seconds), bar)
    return table


def machine_table(machine: Machine) -> Table:
    """Return a table of the machine's speeds, each with its interval and its source."""
    table = plain_table("", "value", "90% within", "", "")
    for name, estimate, scale, unit in machine.estimates():
        if estimate.low == estimate.high:
            within = ""
        else:
            within = f"{_plain(estimate.low * scale)} to {_plain(estimate.high * scale)}"
        table.add_row(name, _plain(estimate.value * scale), within, unit, estimate.source)
    return table


def _plain(value: float) -> str:
    return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"


def draw(by_ranks: Mapping[int, Sequence[RoundForecast]], path: Path) -> None:
    """Plot the configured round's phases, and every alternative's communication time, against the rank count.

    Raises :class:`HpcFlError` if matplotlib is missing or the file cannot be written.
    """
    from hpc_fl.engine.report.canvas import INK, STACK, grid, legend_beside, literal, plotting, save_figure

    ranks = list(by_ranks)
    configured = [forecasts[0] for forecasts in by_ranks.values()]
    curves: dict[str, list[tuple[int, float]]] = {}
    for count, forecasts in by_ranks.items():
        for forecast in forecasts:
            points = curves.setdefault(f"{forecast.codec}, {forecast.how}", [])
            points.append((count, forecast.encode + forecast.exchange))

    with plotting():
        figure, ((phase_axis, exchange_axis),) = grid(1, 2, 4.2, width=14.0)
        parts = [[getattr(forecast, phase) for forecast in configured] for phase in PHASES]
        phase_axis.stackplot(ranks, parts, labels=PHASES, colors=STACK)
        phase_axis.set(title=f"A round by phase: {configured[-1].codec}, {configured[-1].how}")
        for index, (name, points) in enumerate(curves.items()):
            colour = (INK, *STACK)[index % (1 + len(STACK))]
            exchange_axis.plot(
                *zip(*points, strict=True), "o-", color=colour, markersize=3, label=literal(name)
            )
        exchange_axis.set(title="Encoding and exchange, by codec and collective", yscale="log")
        for axis in (phase_axis, exchange_axis):
            axis.set(xlabel="ranks", ylabel="seconds")
            axis.set_xscale("log", base=2)
            axis.xaxis.set_major_formatter("{x:g}")
            legend_beside(axis)
        save_figure(figure, path)
