"""Render the plan of a split without a trace as a table."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpc_fl.core.telemetry.units import format_bytes, plain_table
from hpc_fl.parallel.untraced.plan import UntracedPlan

if TYPE_CHECKING:
    from rich.table import Table


def untraced_table(plan: UntracedPlan) -> Table:
    """Return a table with one row per stage of a split without a trace."""
    rows = plain_table("stage", "device", "layers", "weights", "memory", words=3)
    for number, layers in enumerate(plan.stages):
        rows.add_row(
            str(number),
            str(plan.device_of(number)),
            " to ".join(dict.fromkeys(layer.name for layer in (*layers[:1], *layers[-1:]))),
            format_bytes(sum(plan.sizes[name].nbytes for name in plan.tensors[number])),
            format_bytes(plan.peak(layers)),
        )
    return rows
