"""The script of a job: its #SBATCH lines, the site's own lines, and the body that all jobs share."""

import math
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from hpc_fl.batch.allocation import AllocationRequest
from hpc_fl.batch.defaults import ClusterDefaults
from hpc_fl.batch.slurm import seconds
from hpc_fl.errors import ConfigError

BODY: Final = Path(__file__).with_name("job.sh")
SETTINGS: Final = "submitted.yaml"
"""The configuration of a run as it was submitted, in the run's folder: the file may change meanwhile."""
NUMBER: Final = "job.id"
"""The file with the numbers of the run's jobs: a line whenever one is submitted, starts or ends."""
OUTPUT: Final = "slurm-"
"""How the names of files begin to which jobs print."""
_NOTICE: Final = 120
"""Seconds before the time limit at which the run is asked to end its round; a quarter of a short time."""


def render(
    request: AllocationRequest, site: ClusterDefaults, name: str, folder: Path, array: str | None = None
) -> str:
    """The script, for ``sbatch``. ``folder``: of the run, an absolute path; of the sweep with ``array``, the
    tasks as Slurm writes them, where each run has a folder ``TASK-...`` in it.

    Raises ConfigError for a value that cannot stand on a line.
    """
    where = shlex.quote(str(folder))
    # As an array, for the sake of the asterisk: $run_dir is its first element.
    run_dir = where if array is None else f'({where}/"$SLURM_ARRAY_TASK_ID"-*)'
    options = _options(request, site, name, folder, array)
    lines = [
        "#!/bin/bash",
        "# Written by hpc-fl submit. `sbatch` this file again, from the same folder, to go on with the run.",
        *(_directive(key, value) for key, value in options.items() if value not in (None, False)),
        "",
        *(f"module load {shlex.quote(module)}" for module in site.modules),
        *site.prolog,
        f'note() {{ echo "${{SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}" >>{where}/{NUMBER}; }}',
        "note && trap note EXIT  # the last line is then not that of a job that was refused meanwhile",
        f"run_dir={run_dir}",
        f"python=({site.python or shlex.quote(sys.executable)})",
        *([f"launcher=({site.launcher})"] if site.launcher else []),
        f'source {shlex.quote(str(BODY))} "$run_dir/{SETTINGS}"',
    ]
    return "\n".join(lines) + "\n"


def _options(
    request: AllocationRequest, site: ClusterDefaults, name: str, folder: Path, array: str | None
) -> Mapping[str, bool | int | str | None]:
    """The long options of sbatch; those that are None or False are left out."""
    # Of an array each task has a number of its own: %A_%a. In a path a percent sign is doubled.
    notice = int(min(_NOTICE, (seconds(request.time or "0") or math.inf) / 4))
    output = f"{str(folder).replace('%', '%%')}/{OUTPUT}{'%j' if array is None else '%A_%a'}.out"
    return {
        "job-name": name,
        "nodes": request.nodes,
        "ntasks-per-node": request.ntasks_per_node,
        "cpus-per-task": request.cpus_per_task,
        "gpus-per-node": request.gpus_per_node or None,
        "time": request.time,
        "partition": request.partition,
        "account": site.account,
        "qos": site.qos,
        "array": array,
        "output": output,
        "open-mode": "append",  # the output of earlier starts stays
        "signal": f"B:USR1@{notice}",  # for job.sh, not for the ranks
        "requeue": True,
        **site.sbatch,
    }


def _directive(key: str, value: bool | int | str | None) -> str:
    line = f"#SBATCH --{key}" if value is True else f"#SBATCH --{key}={shlex.quote(str(value))}"
    if not line.isprintable():
        raise ConfigError(f"{key}: got {value!r}, expected a value that stands on one line")
    return line
