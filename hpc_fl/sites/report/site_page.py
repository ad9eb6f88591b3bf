"""Reads a site's own records, and plots them for the site's report."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel, TypeAdapter

from hpc_fl.engine.report import canvas
from hpc_fl.engine.report.canvas import INK, Axes, Figure, curve, grid, integer_ticks, legend
from hpc_fl.engine.report.folder import RunRecords, ScoreFields, read_events, validated
from hpc_fl.engine.rundir import SITE_FILE

_PANELS: Final = {"auroc": "AUROC, with its 95% interval", "accuracy": "accuracy", "loss": "loss"}


class _SiteRecord(BaseModel):
    round: int
    parties: dict[str, ScoreFields]
    party_scores_on: str
    all_sites: ScoreFields


def read_site(folder: Path) -> RunRecords:
    """Read a site's records, of which there may be none yet. Raise HpcFlError if a file is damaged."""
    records = list(validated(folder / SITE_FILE, TypeAdapter(_SiteRecord)))
    return RunRecords(folder, records, read_events(folder))


def own_scores(site: RunRecords) -> Figure | None:
    """Plot the scores of the site's parties and of all sites against rounds, or return None without any."""
    names = dict.fromkeys(name for record in site.records for name in record["parties"])
    lines = {
        name: [(record["round"], record["parties"].get(name, {})) for record in site.records]
        for name in names
    }
    overall = [(record["round"], record["all_sites"]) for record in site.records]
    all_scores = [scores for line in (*lines.values(), overall) for _, scores in line]
    keys = [key for key in _PANELS if any(scores.get(key) is not None for scores in all_scores)]
    if not keys:
        return None

    is_sampled = any("by_party" in scores.get("sampled", ()) for _, scores in overall)
    sampling = ", sampled" if is_sampled else ""
    figure, [axes] = grid(1, len(keys), height=3.2)
    for axis, key in zip(axes, keys, strict=True):
        for (name, line), colour in zip(lines.items(), canvas.STACK, strict=False):
            _draw(axis, line, key, canvas.literal(name) + sampling, colour, "-")
        _draw(axis, overall, key, "all sites", INK, "--")
        axis.set(xlabel="round", ylabel=_PANELS[key])
        integer_ticks(axis)
    legend(axes[0])
    return figure


def _draw(axis: Axes, line: list[tuple[int, Any]], key: str, label: str, colour: str, style: str) -> None:
    """Plot one score, with a band if it has an interval."""
    points = [(round_, scores) for round_, scores in line if scores.get(key) is not None]
    if not points:
        return
    curve(
        axis,
        [round_ for round_, _ in points],
        [scores[key] for _, scores in points],
        style,
        color=colour,
        label=label,
    )
    if bands := [
        (round_, *scores[f"{key}_interval"]) for round_, scores in points if scores.get(f"{key}_interval")
    ]:
        rounds, low, high = canvas.downsample(*zip(*bands, strict=True))
        axis.fill_between(rounds, low, high, color=colour, alpha=0.12, linewidth=0)
