"""Check before a run starts that the disk has room for its checkpoints."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from socket import gethostname

from hpc_fl.comm.transport import Transport
from hpc_fl.errors import CheckpointError
from hpc_fl.resilience.agreement import on_every
from hpc_fl.telemetry.units import format_bytes


def require_space(
    folder: Path, nbytes: int, keep: int, transport: Transport, note: Callable[[str], None]
) -> None:
    """Check the free disk space in each rank's ``folder``. Every rank must call this.

    Args:
        folder: This rank's run folder.
        nbytes: The size of one checkpoint.
        keep: The number of checkpoints that are kept.
        transport: All ranks of the run.
        note: Called with a warning if there is no room for ``keep`` checkpoints and the one being written.

    Raises:
        CheckpointError: On every rank, if any folder has no room for one checkpoint.
    """

    def free() -> tuple[str, int]:
        return f"{gethostname()}: {folder}", shutil.disk_usage(folder).free

    everywhere = {(place, left) for place, left in on_every(transport, free)}
    for place, left in sorted(everywhere):
        room = f"{place} has {format_bytes(left)} free, and"
        if left < nbytes:
            raise CheckpointError(
                f"{room} a checkpoint takes at least {format_bytes(nbytes)}: make room, or choose another "
                "folder with --run-dir"
            )
        if left < (keep + 1) * nbytes:
            note(
                f"warning: {room} {keep + 1} checkpoints take at least {format_bytes((keep + 1) * nbytes)}: "
                "make room, or set checkpoint.keep=1"
            )
