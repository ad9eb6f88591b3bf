"""One job at a time writes a run folder: its first rank holds a file there, and renews it every few seconds.

The file is made exclusively, also on NFS. Nobody's clock counts: others watch whether it is still renewed.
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

from hpc_fl.errors import EXIT_FAILURE, ConfigError
from hpc_fl.launch.watchdog import runs
from hpc_fl.telemetry.log import print_and_log

LOCK: Final = "lock.json"
BEAT: Final = 3.0
"""Seconds from one renewal to the next."""
SILENCE: Final = 20.0
"""Seconds without a renewal after which the holder is taken for dead."""
_GLANCE: Final = 0.2


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Hold the folder, which is made if need be; for one rank of a job.

    Waits where the holder is on another machine, until it is seen to live or is silent for 20 seconds. Raises
    ConfigError, with who it is, where another job holds the folder, and OSError. Should another job take the
    folder meanwhile, as it may when this process was suspended, this process ends.
    """
    path, me = folder / LOCK, _me()
    folder.mkdir(parents=True, exist_ok=True)
    while not _made(path, me):
        _remove(path, _dead_holder(path, me))
    over = threading.Event()
    beating = threading.Thread(target=_renew, args=(path, me, over), name="hpc_fl lock", daemon=True)
    beating.start()
    try:
        yield
    finally:
        over.set()
        beating.join()
        with suppress(OSError):
            _remove(path, me)
            folder.rmdir()  # only where nothing was written


def _me() -> dict[str, Any]:
    # A process number means something in its own namespace only: containers may share the host's name.
    place = f"{os.uname().nodename} {Path('/proc/self/ns/pid').readlink()}"
    job = os.environ.get("SLURM_JOB_ID")
    began = time.strftime("%Y-%m-%d %H:%M:%S")
    return {"place": place, "pid": os.getpid(), "job": job, "since": began, "token": secrets.token_hex(8)}


def _made(path: Path, me: dict[str, Any]) -> bool:
    try:
        with path.open("x") as file:
            json.dump(me, file)
    except FileExistsError:
        return False
    return True


def _read(path: Path) -> tuple[dict[str, Any], int]:
    """Who holds the lock, and when it was renewed; opened, as NFS may keep what `stat` says for a minute."""
    with path.open() as file:
        renewed = os.fstat(file.fileno()).st_mtime_ns
        try:
            holder = json.load(file)
        except ValueError:  # it is being written, or was cut short
            holder = None
    return holder if isinstance(holder, dict) else {}, renewed


def _remove(path: Path, holder: dict[str, Any]) -> None:
    """Remove the lock of `holder` and no other. One job at a time may do so, which a second file says:
    between another's look and its removal, a third job could have made its own.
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


def _dead_holder(path: Path, me: dict[str, Any]) -> dict[str, Any]:
    """Return who held the lock when that job is gone; raise ConfigError when it is seen to live."""
    end, before, holder = time.monotonic() + SILENCE, None, dict[str, Any]()
    while time.monotonic() < end:
        try:
            holder, renewed = _read(path)
        except FileNotFoundError:
            break
        if holder.get("place") == me["place"] and not runs(str(holder.get("pid"))):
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


def _renew(path: Path, me: dict[str, Any], over: threading.Event) -> None:
    while not over.wait(BEAT):
        with suppress(OSError):  # a file system may be away for a moment; if it stays away, writing raises
            holder, _ = _read(path)
            if holder.get("token") != me["token"]:
                print_and_log(
                    __name__,
                    logging.ERROR,
                    f"{path.parent} was taken by another job: {holder}; this one ends",
                )
                os._exit(EXIT_FAILURE)
            os.utime(path)
