"""Reject a size that cannot fit into this process's memory, before anything is allocated."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.errors import DataError, HpcFlError

_ALWAYS_FITS: Final = 1 << 20
"""Sizes below this are accepted without reading the limits, which takes longer than allocating them."""
_PROC: Final = Path("/proc/self")
_CGROUPS: Final = Path("/sys/fs/cgroup")


def memory_limit() -> int:
    """Return the smallest of the machine's memory, the cgroup's limit and the rest of ``ulimit -v``.

    Memory that other processes occupy is not subtracted, so that their load does not decide what is rejected.
    """
    machine = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    left = address_space_left()
    return min(machine, *_cgroup_limits(), machine if left is None else left)


def address_space_left() -> int | None:
    """Return the bytes that ``ulimit -v`` still allows this process, or None without that limit."""
    if (limit := resource.getrlimit(resource.RLIMIT_AS)[0]) == resource.RLIM_INFINITY:
        return None
    page_size = os.sysconf("SC_PAGE_SIZE")
    mapped_pages = int((_read(_PROC / "statm") or "0").split()[0])
    return max(0, limit - page_size * mapped_pages)


def _cgroup_limits() -> Iterator[int]:
    """Yield the memory limits in bytes of this process's cgroup and of its ancestors."""
    # A line reads "id:controllers:path". In cgroup v2 the controllers are empty, and "max" means no limit.
    for line in _read(_PROC / "cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        cgroup = Path(group.lstrip("/"))
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        if not controllers or "memory" in controllers.split(","):
            limits = (_read(_CGROUPS / controllers / folder / name) for folder in (cgroup, *cgroup.parents))
            yield from (int(limit) for limit in limits if limit.isdigit())


def _read(path: Path) -> str:
    with suppress(OSError):
        return path.read_text().strip()
    return ""


def require_memory(what: str, nbytes: float, advice: str, error: type[HpcFlError] = DataError) -> None:
    """Raise ``error`` if ``nbytes`` exceed :func:`memory_limit`. ``what`` is the subject of the message."""
    if nbytes > _ALWAYS_FITS and nbytes > (limit := memory_limit()):
        raise error(
            f"{what} would need about {format_bytes(nbytes)} of memory, and this process is limited to "
            f"{format_bytes(limit)}: {advice}"
        )
