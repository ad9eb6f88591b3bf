"""Rendering of report.html, a self-contained page about one run or site, and of curves.png."""

import json
import shlex
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple, Protocol, TypeAlias

from jinja2 import Environment, PackageLoader

from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.own_files import require_own
from hpc_fl.core.telemetry.units import format_bytes, format_seconds
from hpc_fl.core.versions import public_command
from hpc_fl.engine.addons.loader import load_sites
from hpc_fl.engine.report import drawing, figures, membership, roofline, staleness
from hpc_fl.engine.report.canvas import GENERATOR, Figure, plotting, png, svg
from hpc_fl.engine.report.folder import RunRecords, read_run
from hpc_fl.engine.rundir import DATA, SITE_FILE, RunDir
from hpc_fl.errors import HpcFlError, listed

REPORT_FILE: Final = "report.html"
CURVES_FILE: Final = "curves.png"
_DRAWING: Final = Lock()
"""matplotlib's style and fonts belong to the process, whose threads may be several sites."""

_Plot: TypeAlias = tuple[Callable[[RunRecords], Figure | None], str | Callable[[RunRecords], str]]
_PLOTS: Final[dict[str, _Plot]] = {
    "Accuracy and loss against rounds, bytes and time": (
        figures.quality_against_cost,
        "The same values against three costs. The bytes leave out evaluation. Long runs: means over several "
        "rounds, here and below.",
    ),
    "Membership": (membership.timeline, membership.CAPTION),
    "Evaluation metrics": (figures.user_metrics, "The metrics that the run was given, on the test samples."),
    "Differences between parties": (
        figures.party_spread,
        "Spread of the accuracies measured party by party.",
    ),
    "Consensus of the parties' own models": (
        figures.consensus,
        "Distance: root of the mean squared distance of a party's parameters to the mean of all. "
        "The consensus model is that mean.",
    ),
    "Topology": (drawing.topology, drawing.caption),
    "Training timeline and staleness": (staleness.training_timeline, staleness.advice),
    "Bottleneck": (roofline.roofline, roofline.advice),
    "Where the time went": (
        figures.time_by_phase,
        "Each phase is its maximum over the ranks, so that phases may add up to more than the whole round.",
    ),
    "Pipeline-parallel step": (
        figures.stages,
        "Each device's work on the micro-batches of the last batch, as planned and as measured.",
    ),
    "What each rank sent": (
        figures.bytes_by_rank,
        "Ranks are numbered as in the world of each round.",
    ),
}
"""The plotting function and the caption of each section, by its title."""


class _SitePage(Protocol):
    """The functions of :mod:`hpc_fl.sites.report.site_page`."""

    def read_site(self, folder: Path) -> RunRecords: ...

    def own_scores(self, site: RunRecords, /) -> Figure | None: ...


def _site_page() -> _SitePage:
    page: _SitePage = load_sites("report.site_page")
    return page


class Plots(NamedTuple):
    """The title, caption and SVG of each section of a run's page, and the content of curves.png, if any."""

    sections: list[tuple[str, str, str]]
    curves: bytes | None


def draw_plots(run: RunRecords) -> Plots:
    """Draw a run's plots. They do not depend on the events that end the run."""
    sections = []
    with _DRAWING, plotting():
        for place, (title, (draw, note)) in enumerate(_PLOTS.items()):
            figure = draw(run)
            if figure is not None:
                caption = note if isinstance(note, str) else note(run)
                sections.append((title, caption, svg(figure, f"plot{place}")))
        curves = figures.curves(run)
        return Plots(sections, None if curves is None else png(curves))


def write(run_dir: Path, plots: Plots | None = None) -> Path:
    """Do the work of :func:`hpc_fl.engine.report.write_report`, with the ``plots`` if they are drawn."""
    folder = RunDir(run_dir)
    of_site = (run_dir / SITE_FILE).is_file() and not folder.metrics.exists()
    run = _site_page().read_site(run_dir) if of_site else read_run(run_dir)
    target = folder.output(REPORT_FILE)
    curves = folder.output(CURVES_FILE)
    for file in (target,) if of_site else (target, curves):
        require_own(file, partial(_is_of_a_report, run), "and run hpc-fl report")
    if of_site:
        page = _render_site(run)
    else:
        plots = plots or draw_plots(run)
        page = render(run, plots)
    try:
        if plots is not None and plots.curves is not None:
            replace_durably(curves, plots.curves, concurrent=True)
        replace_durably(target, page.encode(), concurrent=True)
    except OSError as error:
        raise HpcFlError(f"{target}: {error.strerror or error}; the report is written there") from error
    return target


def _is_of_a_report(run: RunRecords, content: bytes) -> bool:
    # Before format 15, the files did not say their origin. An empty file is what a full disk has left.
    return GENERATOR.encode() in content or not content or run.facts.get("format", 0) < 15


def render(run: RunRecords, plots: Plots | None = None) -> str:
    """Render the run as HTML from the template page.html, with the ``plots`` if they are drawn."""
    return _fill(
        "page.html",
        run=run,
        plots=(plots or draw_plots(run)).sections,
        versions=_version_rows(run.versions),
        changes=membership.changes(run),
    )


def _render_site(site: RunRecords) -> str:
    with _DRAWING, plotting():
        figure = _site_page().own_scores(site)
        drawing = None if figure is None else svg(figure, "scores")
    return _fill("site.html", run=site, drawing=drawing)


def _fill(template: str, **values: object) -> str:
    pages = Environment(
        loader=PackageLoader("hpc_fl.engine.report", "."),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    pages.filters |= {
        "number": "{:,}".format, "bytes": format_bytes, "seconds": format_seconds, "listed": listed
    }  # fmt: skip
    return pages.get_template(template).render(values, generator=GENERATOR)


def _version_rows(text: str | None) -> list[tuple[str, str]] | None:
    """Convert the text of versions.json to table rows, or return None if it is not a JSON object."""
    try:
        metadata = json.loads(text or "null")
    except ValueError:
        return None
    if not isinstance(metadata, dict):
        return None
    return _metadata_rows("", {key: fact for key, fact in metadata.items() if key != DATA})


def _metadata_rows(key: str, value: object) -> list[tuple[str, str]]:
    """Flatten one metadata entry to (label, text) rows, such as one per package or per resume."""
    if isinstance(value, dict):
        return [row for inner, fact in value.items() for row in _metadata_rows(inner, fact)]
    if key == "resumed" and isinstance(value, list):
        return [(key, f"{resume.get('started')}, on {resume.get('ranks')} ranks") for resume in value]
    if key == "command" and isinstance(value, list):  # Format 14 and earlier have a script's arguments.
        value = public_command(value)
    if isinstance(value, list):
        return [(key, shlex.join(map(str, value)))]
    return [(key, "none" if value is None else str(value))]
