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
    folder: Path,
    nbytes: int,
    keep: int,
    transport: Transport,
    note: Callable[[str], None],
    frozen: int = 0,
    estimate: int = 0,
    advice: str = "",
) -> None:
    """Check the free disk space in each rank's ``folder``, where it is reported. Every rank must call this.

    Args:
        folder: This rank's run folder.
        nbytes: The least size of one checkpoint.
        keep: The number of checkpoints that are kept.
        transport: All ranks of the run.
        note: Called with a warning if there is no room for ``keep`` checkpoints and the one being written.
        frozen: The size of the frozen weights, of which the final model has a second copy.
        estimate: The expected size of the checkpoints that the folder has yet to take, with all ranks' state.
            It can cause the warning, but not the error.
        advice: Sentences that follow the warning.

    Raises:
        CheckpointError: On every rank, if any folder has no room for one checkpoint.
    """
    free = _free_bytes(folder)
    room = f"{gethostname()}: {folder} has {format_bytes(free or 0)} free, and"

    error = (
        f"{room} a checkpoint takes at least {format_bytes(nbytes)}: make room, or choose another folder "
        "with --run-dir"
    )
    summary = f"rank {transport.rank} has no room for a checkpoint"
    lacks_room_for_one = free is not None and free < nbytes
    if problems := all_problems(transport, error if lacks_room_for_one else "", summary):
        raise CheckpointError(problems)

    least = (keep + 1) * nbytes
    needed = max(least, estimate) + 2 * frozen
    size = "the checkpoints will take about" if estimate > least else f"{keep + 1} checkpoints take at least"
    remedy = "set checkpoint.keep=1" if keep > 1 else "choose another folder with --run-dir"
    # The two copies of the frozen weights take more than half of the space.
    if 4 * frozen > needed:
        remedy = "set checkpoint.frozen=false"
    warning = f"{room} {size} {format_bytes(needed)}: make room, or {remedy}"
    summary = f"rank {transport.rank} has no room for {keep + 1} checkpoints"
    lacks_room_for_all = free is not None and free < needed
    if problems := all_problems(transport, warning if lacks_room_for_all else "", summary):
        note(f"warning: {problems}. {advice}" if advice else f"warning: {problems}")


def _free_bytes(folder: Path) -> int | None:
    """Return the free space, or None if the file system reports no size, as some FUSE mounts do."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return None
    return usage.free if usage.total > 0 and usage.free >= 0 else None
