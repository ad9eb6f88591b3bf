"""Formatting of byte counts and durations, and console tables."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

_BYTE_UNITS: Final = ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
_TIME_UNITS: Final = ((3600.0, "h"), (60.0, "min"))
# A curve in hours or minutes is easier to read than one in seconds only when it spans several of them.
_SEVERAL: Final = 3
_CENTURY: Final = 100 * 365 * 86_400


def byte_unit(largest: float) -> tuple[float, str]:
    """Return the decimal unit for a number of bytes up to `largest`: (bytes per unit, name)."""
    return next(((size, name) for size, name in _BYTE_UNITS if largest >= size), (1.0, "B"))


def time_unit(largest: float) -> tuple[float, str]:
    """Return the unit in which a time up to `largest` seconds is read best: (seconds per unit, name)."""
    return next(((size, name) for size, name in _TIME_UNITS if largest >= _SEVERAL * size), (1.0, "s"))


def format_bytes(nbytes: float) -> str:
    """Return a number of bytes with three digits and its decimal unit: "12.3 MB"."""
    size, name = byte_unit(nbytes)
    return f"{nbytes:.0f} B" if size == 1 else f"{_three_digits(nbytes / size)} {name}"


def format_seconds(seconds: float) -> str:
    """Return a duration: "1.52 ms", "12.3 s" and, from two minutes on "0:02:05" (h:mm:ss)."""
    if seconds >= 120:
        return format_clock(seconds)
    if 0 < seconds < 0.9995:  # From there on, rounding would give "1000 ms".
        return f"{_three_digits(seconds * 1e3)} ms"
    return f"{_three_digits(seconds)} s"


def format_clock(seconds: float) -> str:
    """Return a duration as h:mm:ss, with days in front when there are any."""
    return str(timedelta(seconds=round(seconds))) if seconds < _CENTURY else "over 100 years"


def _three_digits(value: float) -> str:
    # From these limits on, rounding would give a fourth digit, as in 10.00.
    if value < 9.995:
        return f"{value:.2f}"
    if value < 99.95:
        return f"{value:.1f}"
    return f"{value:.0f}"


def terminal(**options: Any) -> Console:
    """Return a rich Console for standard output, created with ``options``.

    Markup and emoji codes are off, so that text such as ``hpc_fl[gpu]`` is printed literally.
    """
    from rich.console import Console

    return Console(markup=False, emoji=False, **options)


def wide_terminal() -> Console:
    """Return a 130-column console for tables printed by a rank, whose mpirun terminal has zero width."""
    return terminal(highlight=False, width=130, color_system=None)


def plain_table(*titles: str, words: int = 1) -> Table:
    """Return a borderless table whose first ``words`` columns are left-aligned and the rest right-aligned."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for column, title in enumerate(titles):
        table.add_column(title, justify="left" if column < words else "right", no_wrap=True)
    return table
