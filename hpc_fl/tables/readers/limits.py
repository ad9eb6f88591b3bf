"""Limits on the size of a table, which are checked before the memory is allocated.

docs/sites/limits.md states them for users.
"""

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.errors import DataError

MAX_COLUMNS: Final = 100_000
MAX_LINE_BYTES: Final = 8_000_000
MAX_CELL_BYTES: Final = 1_000_000
BYTES_PER_CELL: Final = 32
"""The memory that is budgeted for one cell, from parsing to the model's input."""
_SHRINK: Final = "use fewer rows or columns (data.features), or a machine with more memory"
_PROC: Final = Path("/proc/self")
_CGROUPS: Final = Path("/sys/fs/cgroup")


def memory_limit() -> int:
    """Return the smallest of the machine's memory, the cgroup's limit and the rest of ``ulimit -v``.

    Memory that other processes occupy is not subtracted, so that their load does not decide what is rejected.
    """
    page = os.sysconf("SC_PAGE_SIZE")
    limits = [page * os.sysconf("SC_PHYS_PAGES"), *_cgroup_limits()]
    if (address_space := resource.getrlimit(resource.RLIMIT_AS)[0]) != resource.RLIM_INFINITY:
        used = page * int((_read(_PROC / "statm") or "0").split()[0])
        limits.append(max(0, address_space - used))
    return min(limits)


def _cgroup_limits() -> Iterator[int]:
    for line in _read(_PROC / "cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        own, name = Path(group.lstrip("/")), "memory.limit_in_bytes" if controllers else "memory.max"
        if not controllers or "memory" in controllers.split(","):
            limits = (_read(_CGROUPS / controllers / folder / name) for folder in (own, *own.parents))
            yield from (int(limit) for limit in limits if limit.isdigit())


def _read(path: Path) -> str:
    with suppress(OSError):
        return path.read_text().strip()
    return ""


def require_memory(what: str, nbytes: float, advice: str = _SHRINK) -> None:
    """Raise DataError if ``nbytes`` exceed :func:`memory_limit`. ``what`` is the subject of the message."""
    if nbytes > (limit := memory_limit()):
        raise DataError(
            f"{what} would need about {format_bytes(nbytes)} of memory, and this process is limited to "
            f"{format_bytes(limit)}: {advice}"
        )


def require_cells(path: Path, rows: int, columns: int, text_bytes: float = 0) -> None:
    """Raise DataError unless a table of this shape, with ``text_bytes`` of text, fits into memory."""
    needed = rows * columns * BYTES_PER_CELL + text_bytes
    require_memory(f"{path}: {rows:,} rows of {columns:,} columns", needed)


def require_width(where: object, columns: int) -> None:
    """Raise DataError if a table has more than :data:`MAX_COLUMNS` columns."""
    if columns > MAX_COLUMNS:
        raise DataError(
            f"{where} has {columns:,} columns, and the limit is {MAX_COLUMNS:,}: select columns before "
            "exporting the table, or save the numbers as an .npz file"
        )


@contextmanager
def reporting_memory(path: Path) -> Iterator[None]:
    """Turn a failed allocation that the estimates did not foresee into a DataError that names ``path``."""
    try:
        yield
    except MemoryError as error:
        raise DataError(f"{path} does not fit into memory: {_SHRINK}") from error
