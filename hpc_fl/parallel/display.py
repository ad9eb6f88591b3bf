"""Render a pipeline plan as text: a table of the stages, and a timeline of one step."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from string import ascii_lowercase, digits
from typing import TYPE_CHECKING, Final, NamedTuple

from hpc_fl.comm.control import allgather_json
from hpc_fl.core.telemetry.units import format_bytes, format_seconds, plain_table
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.traced.schedule import TaskKind, Timeline
from hpc_fl.parallel.traced.split import Split

if TYPE_CHECKING:
    from rich.table import Table

_WIDTH: Final = 72
TIMELINE_LEGEND: Final = (
    "one batch over time: 0 1 2 are the micro-batches' forward passes,\n"
    "a b c are their backward passes, and a dot is waiting"
)


class TimelineEntry(NamedTuple):
    """One task on a device's timeline; ``begin`` and ``end`` are seconds since the step began."""

    device: int
    kind: str
    microbatch: int
    begin: float
    end: float


def planned(plan: Plan) -> list[TimelineEntry]:
    """Return the timeline of one step as the plan predicts it."""
    return _timeline_entries(plan.timeline, len(plan.options.devices))


def measured(model: Split) -> list[TimelineEntry]:
    """Return the measured timeline of the last step. Every rank of the party must call this.

    The times of different ranks are comparable only if the ranks are on one machine.
    """
    entries = _timeline_entries(model.pipeline.measured, len(model.plan.options.devices))
    if model.party is not None:
        entries = [
            TimelineEntry(*row) for rank_rows in allgather_json(model.party, entries) for row in rank_rows
        ]
    first = min((entry.begin for entry in entries), default=0.0)
    return sorted(entry._replace(begin=entry.begin - first, end=entry.end - first) for entry in entries)


def _timeline_entries(when: Timeline, devices: int) -> list[TimelineEntry]:
    return [
        TimelineEntry(task.stage % devices, task.kind.name.lower(), task.microbatch, *interval)
        for task, interval in when.items()
    ]


def table(plan: Plan) -> Table:
    """Return a table with one row per stage; times and bytes sent are for one micro-batch."""
    options = plan.options
    columns = "parameters", "memory", "free", "forward", "backward", "sends"
    rows = plain_table("stage", "device", *columns, words=2)
    for number, layers in enumerate(plan.stages):
        place = number % len(options.devices)
        rows.add_row(
            str(number),
            f"{place} ({options.devices[place]})",
            f"{sum(cost.parameters for cost in layers):,}",
            format_bytes(plan.memory(number)),
            format_bytes(plan.room[number]),
            format_seconds(sum(cost.forward for cost in layers)),
            format_seconds(sum(cost.backward for cost in layers)),
            format_bytes(layers[-1].given),
        )
    return rows


def layers(plan: Plan) -> Iterator[str]:
    """Yield one line per stage that names its first and last layer."""
    for number, costs in enumerate(plan.stages):
        first = costs[0].layer.name or "forward()"
        last = costs[-1].layer.name or "forward()"
        if first == last:
            yield f"stage {number} has the layer {first!r}"
        else:
            yield f"stage {number} has the layers {first!r} to {last!r}"


def lines(step: Sequence[TimelineEntry]) -> Iterator[str]:
    """Yield one timeline row per device: 0 1 2 ... mark forward passes, a b c ... backward passes."""
    duration = max((entry.end for entry in step), default=0.0) or 1.0
    # Each kind continues with the other's characters when there are more micro-batches than its own.
    symbols = {TaskKind.FORWARD.name.lower(): digits + ascii_lowercase[::-1]}
    for device in sorted({entry.device for entry in step}):
        cells = ["."] * _WIDTH
        for entry in step:
            if entry.device == device:
                names = symbols.get(entry.kind, ascii_lowercase + digits)
                first, last = (round(_WIDTH * seconds / duration) for seconds in (entry.begin, entry.end))
                cells[first:last] = names[entry.microbatch % len(names)] * (last - first)
        yield f"device {device}  {''.join(cells)}"


def advice(plan: Plan, whole: float) -> str:
    """Compare the plan's step time with ``whole``, the unsplit model's seconds, and with other cuts."""
    text = (
        f"a batch: {format_seconds(plan.step_seconds)} in stages, whose devices wait {plan.bubble:.0%} of "
        f"it; {format_seconds(whole)} in one piece"
    )
    if plan.step_seconds < whole:
        text += f": {whole / plan.step_seconds:.2f}x as fast"
    else:
        text += (
            "\nWarning: the split slows this model. If it fits on one device, do not split it. Otherwise, "
            "try more micro-batches, larger batches or fewer stages."
        )
    others = (
        f"{format_seconds(seconds)} with {cut}" for cut, seconds in plan.alternative_step_seconds().items()
    )
    return f"{text}\ncut in other ways: {', '.join(others)}"
