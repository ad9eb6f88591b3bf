"""The files through which ``cluster/slurm/job.sh`` and a script that it has started inform each other.

The script ignores SIGUSR1 outside of ``train``, so the job also leaves a file ``stop``. Repeating the signal
instead would call the script's own handler again and again. Outside of such a job, there are no notes.
"""

import os
from hashlib import blake2b
from pathlib import Path
from typing import Final, Literal

_FOLDER: Final = "HPC_FL_JOB_NOTES"


def job_asks_to_stop() -> bool:
    """Return whether the job has already sent SIGUSR1."""
    return _FOLDER in os.environ and Path(os.environ[_FOLDER], "stop").exists()


def note_run(folder: Path) -> None:
    """Name a run whose rounds count as the job's progress. A script may have several."""
    _write(f"run-{blake2b(bytes(folder), digest_size=8).hexdigest()}", str(folder))


def note_phase(phase: Literal["training", "threaded", "stopped", "returned"]) -> None:
    """Record the state of the latest call of ``train``. A "threaded" call cannot handle signals."""
    _write("phase", phase)


def _write(name: str, line: str) -> None:
    if folder := os.environ.get(_FOLDER):
        Path(folder).mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(os.fsencode(f"{line}\n"))
