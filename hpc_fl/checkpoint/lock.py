"""A lock file that lets only one job write to a run folder. The job's first rank renews it periodically.

An elastic run continues with a new group of ranks after a failure. These groups are its generations.
"""

import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from hpc_fl.core import lock_file
from hpc_fl.core.lock_file import Holder
from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.processes import is_running
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import EXIT_FAILURE, ConfigError

LOCK: Final = "lock.json"
_NEW_FOLDER: Final = "new folder"


@contextmanager
def locked(folder: Path, job: tuple[str, int] | None = None, *, is_new: bool = False) -> Iterator[None]:
    """Hold the lock on a run folder, creating the folder if needed. Only one rank of a job calls this.

    If a holder exists, this waits until it renews the lock or is found dead. A holder on another machine is
    considered dead after 20 seconds without a renewal. If another job takes over the lock, which can happen
    while this process is suspended, this process exits.

    Args:
        folder: The run folder.
        job: The id and generation of an elastic run. It takes the lock of an earlier generation at once,
            and after an exception leaves its own for the next generation or for :func:`release`.
        is_new: Whether the caller has just created the folder, which then goes again if it stays empty.

    Raises:
        ConfigError: If a live job holds the folder. The message identifies that job.
        OSError: If the folder cannot be written.
    """
    path = folder / LOCK
    me = lock_file.identity() | ({} if job is None else {"run": list(job)})

    def is_superseded(holder: Holder) -> bool:
        return _generations_apart(holder, me) < 0

    def refuse(holder: Holder) -> None:
        host = str(holder.get("place")).partition(" ")[0]
        slurm = f"Slurm job {holder['job']}, " if holder.get("job") else ""
        raise ConfigError(
            f"--run-dir: {folder} is in use by another job ({slurm}process {holder.get('pid')} on "
            f"{host}, since {holder.get('since')}): wait for its end, or choose another folder; if that "
            f"job is gone, remove {path}"
        )

    def give_way(holder: Holder) -> None:
        # If a later generation has the lock, this worker was suspended and will rejoin its run.
        if _generations_apart(holder, me) <= 0:
            message = f"{folder} was taken by another job: {holder}; this one ends"
            print_and_log(__name__, logging.ERROR, message)
            os._exit(EXIT_FAILURE)

    me[_NEW_FOLDER] = is_new or not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    with suppress(FileNotFoundError):
        if (content := lock_file.read_holder(path).holder) and "token" not in content:
            raise ConfigError(f"--run-dir: {path} is no lock of a run; move it, or choose another folder")
    while not lock_file.try_create(path, me):
        if (holder := lock_file.wait_for_dead_holder(path, me, refuse, is_superseded)) is None:
            continue
        if is_superseded(holder):
            # Replace the file atomically, so that no other job finds the folder unlocked in between.
            me[_NEW_FOLDER] = holder.get(_NEW_FOLDER, False)
            replace_durably(path, json.dumps(me).encode())
            break
        lock_file.remove(path, holder)

    # An elastic run leaves its lock in place, unless the body ends without an exception.
    leaves_lock = job is not None
    try:
        with lock_file.renewing(path, me, give_way):
            yield
        leaves_lock = False
    finally:
        if not leaves_lock:
            with suppress(OSError):
                _unlock(folder, me)


def seems_in_use(folder: Path) -> bool:
    """Return at once whether a live job holds the folder. Across machines, this trusts the clocks."""
    try:
        holder, _ = lock_file.read_holder(folder / LOCK)
        age = time.time() - (folder / LOCK).stat().st_mtime
    except OSError:
        return False
    if holder.get("place") == lock_file.identity()["place"]:
        return is_running(str(holder.get("pid")))
    return age < lock_file.SILENCE


def release(folder: Path, job: tuple[str, int]) -> None:
    """Remove the lock that an elastic run has left, unless a generation after that of ``job`` holds it."""
    with suppress(OSError):
        holder, _ = lock_file.read_holder(folder / LOCK)
        run_id, generation = job
        if _generations_apart(holder, {"run": [run_id, generation + 1]}) < 0:
            _unlock(folder, holder)


def _unlock(folder: Path, holder: Holder) -> None:
    """Remove the lock, and a folder that was made for it and has stayed empty. Raises OSError."""
    lock_file.remove(folder / LOCK, holder)
    if holder.get(_NEW_FOLDER):
        folder.rmdir()


def _generations_apart(holder: Holder, me: Holder) -> int:
    """Return by how many generations the holder is ahead in the same elastic run, or 0 for another job."""
    match holder.get("run"), me.get("run"):
        case [holder_run, int(holder_generation)], [my_run, int(my_generation)] if holder_run == my_run:
            return holder_generation - my_generation
    return 0
