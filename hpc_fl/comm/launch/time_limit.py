"""The time limit of the batch job around this process."""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import suppress
from math import inf
from typing import Final

from hpc_fl.errors import ConfigError

END_TIME: Final = "SLURM_JOB_END_TIME"
"""The job's end as Unix time. Slurm sets it since 23.02, and ``job.sh`` does for older versions."""
OWN_END_TIME: Final = "HPC_FL_END_TIME"
"""The job's end as Unix time, which a batch script sets under any other scheduler."""
_LEAST_UNIX_TIME: Final = 10**9
"""A smaller number, which would be before 2002, was meant as a duration."""
_ANSWER_SECONDS: Final = 10.0


class TimeLimit:
    """Tells whether the job has time for more work. Without a known end it always has."""

    def __init__(self) -> None:
        slurm_end = os.environ.get(END_TIME, "")
        # A shell that has outlived its job still has the variable, and so has a job in overtime.
        self._end = float(slurm_end) if slurm_end.isdecimal() and int(slurm_end) > time.time() else inf

        script_end = os.environ.get(OWN_END_TIME, "")
        if script_end and not (script_end.isdecimal() and int(script_end) > _LEAST_UNIX_TIME):
            raise ConfigError(
                f"{OWN_END_TIME}: got {script_end!r}, expected the job's end as Unix time, as from "
                "date -d '+2 hours' +%s"
            )
        self._own_end = float(script_end or inf)

    def allows(self, seconds: float) -> bool:
        """Return whether the job lasts for this many more seconds."""
        if time.time() + seconds > self._end:  # The limit may have been extended since the job began.
            self._end = max(self._end, _current_end())
        return time.time() + seconds <= min(self._end, self._own_end)


def _current_end() -> float:
    """Ask Slurm for the job's end. Return 0 without an answer, as in a container that lacks squeue."""
    with suppress(KeyError, OSError, ValueError, subprocess.SubprocessError):
        job = os.environ["SLURM_JOB_ID"]
        listing = subprocess.run(
            ["squeue", "--noheader", f"--jobs={job}", "--format=%A %e"],
            env=os.environ | {"SLURM_TIME_FORMAT": "%s"},
            capture_output=True,
            text=True,
            check=True,
            timeout=_ANSWER_SECONDS,
        )
        # The id of one task of an array also lists all the others.
        end = dict(line.split() for line in listing.stdout.splitlines())[job]
        return float(end) if end.isdecimal() else inf
    return 0.0
