"""Plots of an asynchronous run: when each party trained, and how stale the updates were."""

from typing import Any, Final

import numpy as np

from hpc_fl.core.telemetry.units import time_unit
from hpc_fl.engine.report.canvas import BLUE, GREY, VERMILION, Figure, grid, integer_ticks
from hpc_fl.engine.report.folder import RunRecords

_MOST_BARS: Final = 300
"""The number of updates, from the start of the run, that the timeline shows."""


def training_timeline(run: RunRecords) -> Figure | None:
    """Plot each party's training intervals, and a histogram of the updates' staleness.

    Return None if the run did not record training intervals.
    """
    bars, staleness = _bars(run), _staleness(run)
    if not bars:
        return None
    complete, virtual = len(bars) <= _MOST_BARS, "virtual_seconds" in run.records[0]
    bars = bars[:_MOST_BARS]
    figure, [[timeline, histogram]] = grid(1, 2, height=3.6)
    size, unit = time_unit(max(end for _, _, end, _ in bars))
    kinds = {"from the newest version": (BLUE, False), "from an older one": (VERMILION, True)}
    for label, (colour, late) in kinds.items():
        selected = [bar for bar in bars if (bar[3] > 0) == late]
        rows = [bar[0] for bar in selected], [(bar[2] - bar[1]) / size for bar in selected]
        begins = [bar[1] / size for bar in selected]
        style: dict[str, Any] = {"color": colour, "edgecolor": "white", "label": label}
        timeline.barh(*rows, 0.8, begins, **style)
    timeline.invert_yaxis()
    clock, part = "virtual" if virtual else "wall", "" if complete else ", the beginning"
    timeline.set(xlabel=f"{clock} time [{unit}]{part}", ylabel="party")
    timeline.legend(loc="upper center", bbox_to_anchor=(0.5, 1.16), ncols=2)
    counts = np.bincount(staleness)
    histogram.bar(range(len(counts)), 100 * counts / len(staleness), color=GREY)
    integer_ticks(histogram)
    histogram.set(xlabel="staleness [model versions]", ylabel="share of all updates [%]")
    return figure


def advice(run: RunRecords) -> str:
    """Summarise the staleness of updates and the utilisation of parties and servers, as a caption."""
    staleness, bars = _staleness(run), _bars(run)
    seconds, parties = sum(end - begin for _, begin, end, _ in bars), len({bar[0] for bar in bars})
    trained = 100 * seconds / (parties * max(end for _, _, end, _ in bars))
    summary = (
        f"Updates were {np.mean(staleness):.1f} versions old on average, 95% of them at most "
        f"{np.percentile(staleness, 95):.0f}. Parties trained {trained:.0f}% of the time."
    )
    loads = [record["server_load"] for record in run.records if "server_load" in record]
    return summary + (f" The busiest server worked {100 * np.mean(loads):.0f}% of it." if loads else "")


def _staleness(run: RunRecords) -> list[int]:
    """Return the staleness of every update, in model versions."""
    return [age for record in run.records for age in record.get("ages", ())]


def _bars(run: RunRecords) -> list[tuple[int, float, float, int]]:
    """Return (party, start, end, staleness) of each update, offsetting the clock that restarts on resume."""
    bars, last, offset = [], 0.0, 0.0
    for previous, record in zip([{}, *run.records], run.records, strict=False):
        if not (spans := record.get("spans")):
            continue
        end = max(span[1] for span in spans)
        if end < last:
            offset = previous["elapsed"]
        last = end
        bars += [
            (party, offset + span[0], offset + span[1], age)
            for party, span, age in zip(record["cohort"], spans, record["ages"], strict=True)
        ]
    return bars
