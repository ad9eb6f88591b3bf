"""Check before a run starts that the disk has room for its checkpoints."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from socket import gethostname

from hpc_fl.checkpoint.agreement import all_problems
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.errors import CheckpointError


def require_space(
    folder: Path, nbytes: int, keep: int, transport: Transport, note: Callable[[str], None], frozen: int = 0
) -> None:
    """Check the free disk space in each rank's ``folder``, where it is reported. Every rank must call this.

    Args:
        folder: This rank's run folder.
        nbytes: The size of one checkpoint.
        keep: The number of checkpoints that are kept.
        transport: All ranks of the run.
        note: Called with a warning if there is no room for ``keep`` checkpoints and the one being written.
        frozen: The size of the frozen weights, of which the final model has a second copy.

    Raises:
        CheckpointError: On every rank, if any folder has no room for one checkpoint.
    """
    free = _free_bytes(folder)
    room = f"{gethostname()}: {folder} has {format_bytes(free or 0)} free, and"
    full = (
        f"{room} a checkpoint takes at least {format_bytes(nbytes)}: make room, or choose another folder "
        "with --run-dir"
    )
    summary = f"rank {transport.rank} has no room for a checkpoint"
    if found := all_problems(transport, full if free is not None and free < nbytes else "", summary):
        raise CheckpointError(found)
    needed = (keep + 1) * nbytes + 2 * frozen
    short = (
        f"{room} {keep + 1} checkpoints take at least {format_bytes(needed)}: make room, or set "
        f"checkpoint.{'frozen=false' if 4 * frozen > needed else 'keep=1'}"
    )
    summary = f"rank {transport.rank} has no room for {keep + 1} checkpoints"
    if found := all_problems(transport, short if free is not None and free < needed else "", summary):
        note(f"warning: {found}")


def _free_bytes(folder: Path) -> int | None:
    """Return the free space, or None if the file system reports no size, as some FUSE mounts do."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return None
    return usage.free if usage.total > 0 and usage.free >= 0 else None
