"""What this process has been allotted: its cores, and whether it runs in a step of Slurm."""

import math
import os
import sys
from pathlib import Path
from typing import Final

from hpc_fl.errors import ConfigError

_SLURM_RESERVED_STEPS: Final = 0xFFFFFFF0
"""The first of Slurm's reserved step ids, which denote the batch script or the shell of salloc."""
_QUOTA: Final = Path("/sys/fs/cgroup/cpu.max")


def _quota_cores(path: Path = _QUOTA) -> int | None:
    """Return the cgroup v2 CPU quota in cores, rounded up, or None if there is none."""
    try:
        quota, period = path.read_text().split()
    except OSError, ValueError:
        return None
    return None if quota == "max" else max(1, math.ceil(int(quota) / int(period)))


def available_cores() -> int:
    """Return the number of usable cores: the minimum of the CPU affinity, cgroup quota and Slurm's share.

    Slurm's share (SLURM_CPUS_ON_NODE) matters on clusters that do not bind processes (TaskPlugin=task/none).

    Raises:
        ConfigError: On another system than Linux.
    """
    if not hasattr(os, "sched_getaffinity"):
        raise ConfigError(
            f"hpc_fl needs Linux, and this system is {sys.platform}. Run it in a container or a virtual "
            "machine."
        )
    slurm = os.environ.get("SLURM_CPUS_ON_NODE", "")
    limits = [len(os.sched_getaffinity(0)), _quota_cores(), int(slurm) if slurm.isdecimal() else None]
    return max(1, min(limit for limit in limits if limit is not None))


def in_step_of_srun() -> bool:
    """Return whether this process runs inside an srun job step, which includes an interactive shell."""
    step = os.environ.get("SLURM_STEP_ID", "")
    return step.isdecimal() and int(step) < _SLURM_RESERVED_STEPS
