"""Shared plotting helpers: colours, axes, legends, downsampling, and SVG or PNG output."""

import io
import os
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.filesystem import user_folder
from hpc_fl.core.outputs import replacing
from hpc_fl.errors import ConfigError, HpcFlError

# Older versions of matplotlib fail to import without a home. Given a folder that they cannot create, all
# versions use a temporary one.
if None in (user_folder("XDG_CONFIG_HOME", ".config"), user_folder("XDG_CACHE_HOME", ".cache")):
    os.environ.setdefault("MPLCONFIGDIR", os.devnull)

try:
    from matplotlib import rc_context
    from matplotlib.axes import Axes as Axes  # noqa: PLC0414 - for the other files
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.backends.backend_svg import FigureCanvasSVG
    from matplotlib.figure import Figure as Figure  # noqa: PLC0414
    from matplotlib.ticker import MaxNLocator, StrMethodFormatter
except ImportError as error:
    raise HpcFlError('plots need the package matplotlib: pip install "hpc_fl[report]"') from error

# Okabe and Ito's palette, told apart by colour-blind readers; its yellow is too pale on white.
BLUE: Final = "#0072B2"
VERMILION: Final = "#D55E00"
GREY: Final = "#9AA0A6"
INK: Final = "#1F2328"
STACK: Final = (BLUE, "#E69F00", "#009E73", "#CC79A7", VERMILION, "#56B4E9", GREY)
"""Colours for stacked parts. Dark and light alternate, so that neighbours differ in greyscale too."""

_STYLE: Final[dict[Any, Any]] = {
    "font.family": "sans-serif",
    "font.size": 10,
    "axes.titlesize": 11,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.edgecolor": GREY,
    "axes.labelcolor": INK,
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "grid.color": "#E3E6EA",
    "xtick.color": INK,
    "ytick.color": INK,
    "text.color": INK,
    "legend.frameon": False,
    "legend.fontsize": 9,
    "legend.title_fontsize": 9,
    "legend.handlelength": 3.5,  # Long enough to show a pattern of dashes beside a marker.
    "lines.linewidth": 1.7,
    "path.simplify_threshold": 0.5,
    # Text stays text: small files, and it can be searched and copied.
    "svg.fonttype": "none",
}

WIDTH: Final = 11.3
"""The width of a full-page figure, in inches."""
GENERATOR: Final = "hpc-fl report"
"""What a report's page and plot say of their origin, so that no other file of their names is replaced."""
_DPI: Final = 192
"""Twice the resolution of a common screen."""
_MOST_BARS: Final = 120
_MOST_POINTS: Final = 500
_FEW_POINTS: Final = 45


def plotting() -> AbstractContextManager[None]:
    """Return a context manager that applies the report's matplotlib style."""
    return rc_context(_STYLE)


def grid(
    rows: int, columns: int, height: float, *, width: float = WIDTH, shared: bool = False
) -> tuple[Figure, list[list[Axes]]]:
    """Return a figure of ``width`` x ``height`` inches and its axes by row and column.

    With ``shared``, the axes of a row have one y scale, and those of a column one x scale.
    """
    figure = Figure(figsize=(width, height), layout="constrained")
    scales: dict[str, Any] = {"sharex": "col", "sharey": "row"} if shared else {}
    axes: Any = figure.subplots(rows, columns, squeeze=False, **scales)
    return figure, [list(row) for row in axes]


def literal(text: str) -> str:
    """Escape a user's text, so that matplotlib draws it as it is.

    Dollar signs would enclose a formula, and a legend would skip a label that starts with an underscore.
    """
    escaped = text.replace("$", r"\$")
    return f"\N{ZERO WIDTH SPACE}{escaped}" if escaped.startswith("_") else escaped


def integer_ticks(axis: Axes) -> None:
    """Put the ticks of the x axis at whole numbers."""
    axis.xaxis.set_major_locator(MaxNLocator("auto", integer=True, steps=[1, 2, 5, 10]))


def logarithmic_x(axis: Axes) -> None:
    """Make the x axis logarithmic, with ticks such as 0.1 and 10. Points at 0 are not drawn."""
    axis.set_xscale("log", nonpositive="mask")
    axis.xaxis.set_major_formatter(StrMethodFormatter("{x:g}"))


def legend(axis: Axes) -> None:
    """Add a legend inside the axes, unless there is only one labelled line."""
    if len(axis.get_legend_handles_labels()[1]) > 1:
        axis.legend(loc="best")


def legend_beside(axis: Axes) -> None:
    """Add a legend to the right of the axes, in stacking order."""
    axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0), reverse=True)


def legend_below(figure: Figure, axis: Axes, title: str | None = None) -> None:
    """Add the legend of ``axis`` below the figure, in as many columns as fit, and make room for it."""
    for columns in (4, 3, 2, 1):
        figure.legends.clear()
        handles, labels = axis.get_legend_handles_labels()
        drawn = figure.legend(handles, labels, loc="outside lower center", ncols=columns, title=title)
        box = drawn.get_window_extent()
        if box.width < 0.95 * figure.bbox.width:  # An SVG's font may be wider.
            break
    figure.set_figheight(figure.get_figheight() + box.height / figure.dpi)


def curve(axis: Axes, x: Sequence[float], y: Sequence[float], line: str = "-", **style: Any) -> None:
    """Plot a downsampled line, with markers if it has few points, so that a single point is visible.

    Markers would hide a pattern of dashes, so such a line has only one, at its end.
    """
    x, y = downsample(x, y)
    marker = "o" if len(x) <= _FEW_POINTS else ""
    marked = None if line == "-" else [-1]
    axis.plot(x, y, line, **{"marker": marker, "markersize": 3.5, "markevery": marked, **style})


def bins(count: int, most: int = _MOST_BARS) -> list[tuple[int, int]]:
    """Split ``range(count)`` into at most ``most`` ranges [begin, end), equal in size except for the last."""
    size = ceil_div(count, most)
    return [(begin, min(begin + size, count)) for begin in range(0, count, size)]


def means(values: Sequence[float], ranges: Sequence[tuple[int, int]]) -> list[float]:
    """Return the mean of the values in each range."""
    return [sum(values[begin:end]) / (end - begin) for begin, end in ranges]


def downsample(*columns: Sequence[float]) -> list[list[float]]:
    """Downsample columns of equal length to at most 500 points each, by averaging consecutive values."""
    ranges = bins(len(columns[0]), _MOST_POINTS)
    return [means(column, ranges) for column in columns]


def svg(figure: Figure, name: str) -> str:
    """Render the figure as an ``<svg>`` element whose ids are made unique by the prefix ``name``."""
    buffer = io.StringIO()
    with rc_context({"svg.hashsalt": name}):
        # Not figure.savefig, which draws twice where there is a layout to be found.
        FigureCanvasSVG(figure).print_svg(  # type: ignore[no-untyped-call]
            buffer, metadata={"Date": None}
        )
    text = buffer.getvalue()
    for before in ('id="', "url(#", 'href="#'):
        text = text.replace(before, f"{before}{name}-")
    return text[text.index("<svg") :]


def save_figure(figure: Figure, path: Path) -> None:
    """Save the figure in the format of the path's suffix. Raise :class:`ConfigError` if that fails."""
    try:
        with replacing(Path(path)) as draft:
            figure.savefig(draft, dpi=_DPI, format=Path(path).suffix[1:] or "png")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be written: {error}") from error


def png(figure: Figure) -> bytes:
    """Render the figure as PNG with light compression, which is faster than :func:`save_figure`."""
    figure.dpi = _DPI
    buffer = io.BytesIO()
    # The usual level takes three times as long, for a fifth of the bytes.
    FigureCanvasAgg(figure).print_png(  # type: ignore[no-untyped-call]
        buffer, pil_kwargs={"compress_level": 1}, metadata={"Software": GENERATOR}
    )
    return buffer.getvalue()
