"""Plots of an asynchronous run: when each party trained, and how stale the updates were."""

from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice, pairwise
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.telemetry.units import time_unit
from hpc_fl.engine.report.canvas import BLUE, GREY, VERMILION, Figure, grid, integer_ticks
from hpc_fl.engine.report.folder import RunRecords

_MOST_BARS: Final = 300
"""The number of updates, from the start of the run, that the timeline shows."""


def training_timeline(run: RunRecords) -> Figure | None:
    """Plot each party's training intervals, and a histogram of the updates' staleness.

    Return None if the run did not record training intervals.
    """
    bars = list(islice(_bars(run), _MOST_BARS + 1))  # One more shows whether any are left out.
    if not bars:
        return None
    complete = len(bars) <= _MOST_BARS
    virtual = "virtual_seconds" in run.history.first
    bars = bars[:_MOST_BARS]

    figure, [[timeline, histogram]] = grid(1, 2, height=3.6)
    size, unit = time_unit(max(end for _, _, end, _ in bars))
    kinds = {"from the newest version": (BLUE, False), "from an older one": (VERMILION, True)}
    for label, (colour, late) in kinds.items():
        selected = [bar for bar in bars if (bar[3] > 0) == late]  # A bar ends with its staleness.
        parties = [party for party, _, _, _ in selected]
        lengths = [(end - start) / size for _, start, end, _ in selected]
        begins = [start / size for _, start, _, _ in selected]
        style: dict[str, Any] = {"color": colour, "edgecolor": "white", "label": label}
        timeline.barh(parties, lengths, height=0.8, left=begins, **style)
    timeline.invert_yaxis()
    clock = "virtual" if virtual else "wall"
    part = "" if complete else ", the beginning"
    timeline.set(xlabel=f"{clock} time [{unit}]{part}", ylabel="party")
    timeline.legend(loc="upper center", bbox_to_anchor=(0.5, 1.16), ncols=2)

    counts = _staleness_counts(run)
    histogram.bar(range(len(counts)), 100 * counts / counts.sum(), color=GREY)
    integer_ticks(histogram)
    histogram.set(xlabel="staleness [model versions]", ylabel="share of all updates [%]")
    return figure


def advice(run: RunRecords) -> str:
    """Summarise the staleness of updates and the utilisation of parties and servers, as a caption."""
    seconds = 0.0
    last = 0.0
    parties = set[int]()
    for party, begin, end, _ in _bars(run):
        seconds = seconds + end - begin
        last = max(last, end)
        parties.add(party)

    counts = _staleness_counts(run)
    history = run.history
    most = np.searchsorted(counts.cumsum(), 0.95 * counts.sum())  # The 95th percentile.
    summary = (
        f"Updates were {np.average(range(len(counts)), weights=counts):.1f} versions old on average, 95% of "
        f"them at most {most}. Parties trained {100 * seconds / (len(parties) * last):.0f}% of the time."
    )
    if loads := history.counts["server_load"]:
        summary += f" The busiest server worked {100 * history.sums['server_load'] / loads:.0f}% of it."
    return summary


def _staleness_counts(run: RunRecords) -> NDArray[np.int64]:
    """Return the number of updates that were 0, 1, ... model versions old."""
    counts = Counter(age for record in run.records for age in record.get("ages", ()))
    return np.array([counts[age] for age in range(max(counts) + 1)], np.int64)


def _bars(run: RunRecords) -> Iterator[tuple[int, float, float, int]]:
    """Yield (party, start, end, staleness) of each update, offsetting the clock that restarts on resume."""
    last = 0.0
    offset = 0.0
    if not run.history.counts["spans"]:
        return
    for previous, record in pairwise(chain([{}], run.records)):
        if not (spans := record.get("spans")):
            continue
        end = max(span[1] for span in spans)
        if end < last:  # The clock has gone back, so the run was resumed here.
            offset = previous["elapsed"]
        last = end
        for party, span, age in zip(record["cohort"], spans, record["ages"], strict=True):
            yield party, offset + span[0], offset + span[1], age
