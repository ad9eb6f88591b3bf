"""The files through which ``cluster/slurm/job.sh`` and a script that it has started inform each other.

The script ignores SIGUSR1 outside of ``train``, so the job also leaves a file ``stop``. Repeating the signal
instead would call the script's own handler again and again. Outside of such a job, there are no notes.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final, Literal

_FOLDER: Final = "HPC_FL_JOB_NOTES"
_SCRIPT: Final = "HPC_FL_JOB_SCRIPT"
SIGNAL_FILE: Final = "HPC_FL_SIGNAL_FILE"
"""The variable with the file in which any launcher names the signal that it forwards as SIGUSR1."""
LISTENER: Final = "listener-"
"""Begins the name of a file beside that one, while a process takes SIGUSR1 as a request to stop."""


def job_folder() -> Path | None:
    """Return the folder of the job whose script this is. A program that the script starts gets None."""
    if _FOLDER not in os.environ or sys.argv[:1] != [os.environ.get(_SCRIPT)]:
        return None
    return Path(os.environ[_FOLDER]).parent


def is_started_by_script() -> bool:
    """Return whether the job's script has started this process, perhaps as another copy of itself."""
    import psutil

    process = psutil.Process()
    for ancestor in process.parents():
        with suppress(psutil.Error):  # Slurm's daemons belong to root.
            if ancestor.exe() == process.exe() and _FOLDER in ancestor.environ():
                return True
    return False


def claim_job_folder(settings: str) -> bool:
    """Return whether the job's folder belongs to the run with these ``settings``. The first to ask has it."""
    if not any(Path(os.environ[_FOLDER]).glob("settings-*")):
        _write(f"settings-{settings}", "")
    return Path(os.environ[_FOLDER], f"settings-{settings}").exists()


def job_asks_to_stop() -> bool:
    """Return whether the job has already sent SIGUSR1."""
    return _FOLDER in os.environ and Path(os.environ[_FOLDER], "stop").exists()


def original_signal() -> str:
    """Return the name of the signal that has reached the launcher, if a SIGUSR1 stands for another."""
    with suppress(KeyError, OSError):  # There is no such launcher or signal, or the file is on another host.
        return Path(os.environ[SIGNAL_FILE]).read_text().strip() or "SIGUSR1"
    return "SIGUSR1"


@contextmanager
def listening() -> Iterator[None]:
    """Tell a launcher on this host that SIGUSR1 stops this process gracefully during the block."""
    with ExitStack() as stack:
        with suppress(KeyError, OSError):  # There is no such launcher.
            marker = Path(os.environ[SIGNAL_FILE]).with_name(f"{LISTENER}{os.getpid()}")
            marker.touch()
            stack.callback(marker.unlink, missing_ok=True)
        yield


def note_run(folder: Path) -> None:
    """Name a run whose rounds count as the job's progress. A script may have several."""
    _write(f"run-{_digest(folder)}", str(folder))


def noted_runs(job: Path) -> list[Path]:
    """Return the runs of the script whose job has the folder ``job``, with the latest one last."""
    notes = sorted(job.glob(".job/run-*"), key=lambda note: note.stat().st_mtime_ns)
    lines = (os.fsdecode(note.read_bytes()).removesuffix("\n") for note in notes)
    return [Path(line) for line in lines if line]


def note_begun(folder: Path) -> None:
    """Name a run that the job has begun itself, and that its later starts therefore resume."""
    _write(f"begun-{_digest(folder)}", str(folder))


def begun_earlier(folder: Path) -> bool:
    """Return whether an earlier start of this job has begun the run in ``folder``."""
    file = Path(os.environ[_FOLDER], "resumable")
    return file.exists() and bytes(folder) in file.read_bytes().split(b"\n")


def _digest(folder: Path) -> str:
    return blake2b(bytes(folder), digest_size=8).hexdigest()


def note_phase(phase: Literal["training", "threaded", "stopped", "returned"]) -> None:
    """Record the state of the latest call of ``train``. A "threaded" call cannot handle signals."""
    _write("phase", phase)


def _write(name: str, line: str) -> None:
    if folder := os.environ.get(_FOLDER):
        Path(folder).mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(os.fsencode(f"{line}\n"))
