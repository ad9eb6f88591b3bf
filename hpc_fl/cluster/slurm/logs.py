"""The output that ``hpc-fl logs`` prints, and the wait for a job's end."""

import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.submission import BatchJob
from hpc_fl.errors import EXIT_OK, ConfigError, HpcFlError

_READ_SECONDS: Final = 0.5
_MOST_READS: Final = 20
"""The reads between two questions to Slurm grow to this number, because all users share its controller."""
_MOST_FAILURES: Final = 10
"""The questions in a row that Slurm may fail to answer, as while its controller restarts."""


class _Tail:
    """Prints what is appended to files. If there are several, their names are printed as headings."""

    def __init__(self) -> None:
        self._offsets: dict[Path, int] = {}
        self._current: Path | None = None

    def print_new(self, files: Sequence[Path], lines: int | None = None) -> None:
        """Print what has not been printed of each file, or only the last `lines` of that."""
        for path in files:
            with suppress(FileNotFoundError), path.open("rb") as file:
                offset = self._offsets.get(path, 0)
                # A requeued job without --open-mode=append truncates its file.
                file.seek(offset if offset <= path.stat().st_size else 0)
                text = b"".join(deque(file, lines))  # A bounded deque keeps only the last lines.
                self._offsets[path] = file.tell()
                if text and len(files) > 1 and path != self._current:
                    print(f"\n==> {path} <==", flush=True)
                    self._current = path
                sys.stdout.buffer.write(text)
                sys.stdout.buffer.flush()


def print_output(jobs: Sequence[BatchJob], lines: int) -> None:
    """Print the last lines of each of the jobs' output files. Raises ConfigError if there is none."""
    if not (outputs := [file for job in jobs for file in job.outputs()]):
        number = jobs[-1].number
        raise ConfigError(f"job {number} has printed nothing yet: hpc-fl logs -f {number} waits for it")
    _Tail().print_new(outputs, lines)


def follow_output(job: BatchJob, lines: int) -> int:
    """Print a job's last lines, and then all new output until it has ended, also across requeues.

    Returns:
        The job's exit code. For an array, that of the first task that failed.

    Raises:
        HpcFlError: If Slurm stops answering, or no longer knows how the job ended.
    """
    tail = _Tail()
    reads = 0
    announced = ""
    tail.print_new(job.outputs(), lines)
    while active := _active_tasks(job.number):
        reason = active[0].reason if all(task.state == "PENDING" for task in active) else ""
        if reason and reason != announced:
            # squeue writes "None" if a job has no reason to wait yet.
            _say(f"job {job.number} is pending ({reason}); waiting for it".replace(" (None)", ""))
        announced = reason

        # Each pause between two questions to Slurm is one read of the files longer, up to a limit.
        reads = min(reads + 1, _MOST_READS)
        outputs = job.outputs()
        for _ in range(reads):
            time.sleep(_READ_SECONDS)
            tail.print_new(outputs)
    tail.print_new(job.outputs())

    endings = slurm.endings(job.number)  # (state, exit code) of each task
    state, code = next((ending for ending in endings if ending[1] != EXIT_OK), endings[0])
    _say(f"job {job.number} has ended: {state}, exit code {code}")
    return code


def _active_tasks(number: str) -> list[slurm.SlurmJob]:
    """Return the job's active tasks, and retry while Slurm does not answer. The last failure is raised."""
    for _ in range(_MOST_FAILURES):
        try:
            return slurm.active_tasks(number)
        except ConfigError:  # This machine has no Slurm.
            raise
        except HpcFlError as error:
            _say(f"{error}; asking again")
            time.sleep(_READ_SECONDS * _MOST_READS)
    return slurm.active_tasks(number)


def _say(text: str) -> None:
    print(f"hpc-fl: {text}", file=sys.stderr)
