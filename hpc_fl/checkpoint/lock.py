"""A lock file that lets only one job write to a run folder. The job's first rank renews it periodically.

The file is created exclusively, which also works on NFS. Clocks are never compared: another job watches
whether the modification time still changes.
"""

import json
import logging
import os
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from hpc_fl.comm.launch.watchdog import is_running
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import EXIT_FAILURE, ConfigError

LOCK: Final = "lock.json"
BEAT: Final = 3.0
"""Seconds from one renewal to the next."""
SILENCE: Final = 20.0
"""Seconds without a renewal after which the holder is considered dead."""
_GLANCE: Final = 0.2


@contextmanager
def locked(folder: Path, job: tuple[str, int] | None = None) -> Iterator[None]:
    """Hold the lock on a run folder, creating the folder if needed. Only one rank of a job calls this.

    If a holder exists, this waits until it renews the lock or is found dead. A holder on another machine is
    considered dead after 20 seconds without a renewal. If another job takes over the lock, which can happen
    while this process is suspended, this process exits.

    Args:
        folder: The run folder.
        job: The id and generation of an elastic run. It takes the lock of an earlier generation at once,
            and after an exception leaves its own for the next generation or for :func:`release`.

    Raises:
        ConfigError: If a live job holds the folder. The message identifies that job.
        OSError: If the folder cannot be written.
    """
    path, me = folder / LOCK, _identity() | ({} if job is None else {"run": list(job)})
    folder.mkdir(parents=True, exist_ok=True)
    while not _try_create(path, me):
        holder = _wait_for_dead_holder(path, me)
        if _generations_apart(holder, me) < 0:
            draft = path.with_name(f"{LOCK}.next")
            draft.write_text(json.dumps(me))
            draft.replace(path)
            break
        _remove(path, holder)
    stop, stays = threading.Event(), job is not None
    heartbeat = threading.Thread(target=_renew, args=(path, me, stop), name="hpc_fl lock", daemon=True)
    heartbeat.start()
    try:
        yield
        stays = False
    finally:
        stop.set()
        heartbeat.join()
        if not stays:
            with suppress(OSError):
                _remove(path, me)
                folder.rmdir()  # only where nothing was written


def release(folder: Path, job: tuple[str, int]) -> None:
    """Remove the lock that an elastic run has left, unless a generation after that of ``job`` holds it."""
    with suppress(OSError):
        holder, _ = _read(folder / LOCK)
        if _generations_apart(holder, {"run": [job[0], job[1] + 1]}) < 0:
            _remove(folder / LOCK, holder)
            folder.rmdir()  # only where nothing was written


def _identity() -> dict[str, Any]:
    """Return the lock file's content for this process, with a fresh random token."""
    # A process number means something in its own namespace only: containers may share the host's name.
    place = f"{os.uname().nodename} {Path('/proc/self/ns/pid').readlink()}"
    job = os.environ.get("SLURM_JOB_ID")
    began = time.strftime("%Y-%m-%d %H:%M:%S")
    return {"place": place, "pid": os.getpid(), "job": job, "since": began, "token": secrets.token_hex(8)}


def _try_create(path: Path, me: dict[str, Any]) -> bool:
    """Create the lock file exclusively; return False if it already exists."""
    try:
        file = path.open("x")
    except FileExistsError:
        return False
    try:
        with file:
            json.dump(me, file)
    except OSError:  # The disk is full, and an empty lock would hold up the next attempt.
        path.unlink()
        raise
    return True


def _generations_apart(holder: dict[str, Any], me: dict[str, Any]) -> int:
    """Return by how many generations the holder is ahead in the same elastic run, or 0 for another job."""
    match holder.get("run"), me.get("run"):
        case [run, int(theirs)], [own_run, int(own)] if run == own_run:
            return theirs - own
    return 0


def _read(path: Path) -> tuple[dict[str, Any], int]:
    """Return the lock's holder and modification time. The file is opened because NFS caches `stat`."""
    with path.open() as file:
        renewed = os.fstat(file.fileno()).st_mtime_ns
        try:
            holder = json.load(file)
        except ValueError:  # it is being written, or was cut short
            holder = None
    return holder if isinstance(holder, dict) else {}, renewed


def _remove(path: Path, holder: dict[str, Any]) -> None:
    """Remove the lock file only if `holder` still owns it.

    A second file serialises removals. Without it, a third job could create a new lock between one job's check
    and its removal.
    """
    claim = path.with_name(f"{LOCK}.{holder.get('token', 'unknown')}")
    try:
        claim.open("x").close()
    except FileExistsError:
        with suppress(FileNotFoundError):
            before, end = claim.stat().st_ino, time.monotonic() + SILENCE
            while claim.stat().st_ino == before and time.monotonic() < end:
                time.sleep(_GLANCE)
            claim.unlink()  # whoever made it is gone
        return
    with suppress(FileNotFoundError):
        if _read(path)[0] == holder:
            path.unlink()
    claim.unlink(missing_ok=True)


def _wait_for_dead_holder(path: Path, me: dict[str, Any]) -> dict[str, Any]:
    """Watch the lock and return its holder once it is dead; raise ConfigError if it renews the lock."""
    end, before, holder = time.monotonic() + SILENCE, None, dict[str, Any]()
    while time.monotonic() < end:
        try:
            holder, renewed = _read(path)
        except FileNotFoundError:
            break
        if _generations_apart(holder, me) < 0:
            break
        if holder.get("place") == me["place"] and not is_running(str(holder.get("pid"))):
            break
        if before not in (None, renewed):
            host = str(holder.get("place")).partition(" ")[0]
            job = f"Slurm job {holder['job']}, " if holder.get("job") else ""
            raise ConfigError(
                f"--run-dir: {path.parent} is in use by another job ({job}process {holder.get('pid')} on "
                f"{host}, since {holder.get('since')}): wait for its end, or choose another folder; if that "
                f"job is gone, remove {path}"
            )
        before = renewed
        time.sleep(_GLANCE)
    return holder


def _renew(path: Path, me: dict[str, Any], stop: threading.Event) -> None:
    """Touch the lock file until `stop` is set; exit the process if another job has taken the lock."""
    while not stop.wait(BEAT):
        with suppress(OSError):  # tolerate a brief outage; a lasting one makes other writes raise
            holder, _ = _read(path)
            if _generations_apart(holder, me) > 0:  # This worker was suspended, and will rejoin its run.
                return
            if holder.get("token") != me["token"]:
                print_and_log(
                    __name__,
                    logging.ERROR,
                    f"{path.parent} was taken by another job: {holder}; this one ends",
                )
                os._exit(EXIT_FAILURE)
            os.utime(path)
