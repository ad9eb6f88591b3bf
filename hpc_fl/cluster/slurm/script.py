"""Rendering of a job script: #SBATCH directives, the cluster's set-up lines, and the shared job body."""

import math
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm.allocation import AllocationRequest
from hpc_fl.cluster.slurm.commands import parse_time_limit
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.errors import ConfigError

BODY: Final = Path(__file__).with_name("job.sh")
SETTINGS: Final = "submitted.yaml"
"""The snapshot of the configuration in the run's folder. The original may change while the job is queued."""
WRITTEN_BY: Final = "# Written by hpc-fl submit."
JOB_ID_FILE: Final = "job.id"
"""The file of Slurm job ids. A line is appended whenever a job is submitted, starts or ends."""
OUTPUT: Final = "slurm-"
"""The prefix of the jobs' output files."""
_NOTICE: Final = 120
"""Seconds before the time limit at which the run is asked to stop, capped at a quarter of the limit."""


def render(
    request: AllocationRequest,
    site: ClusterDefaults,
    name: str,
    folder: Path,
    array: str | None = None,
    *,
    elastic: bool = False,
    spares: int = 0,
    doctor: bool = False,
) -> str:
    """Return the text of the sbatch script.

    Args:
        request: The resources to request.
        site: The cluster's defaults.
        name: The job's name.
        folder: The absolute path of the run, or of a sweep with one ``TASK-...`` folder per run.
        array: The value of ``--array`` for a sweep.
        elastic: Whether the job continues when it loses a node. It then uses no launcher.
        spares: The number of an elastic job's tasks that wait as spares.
        doctor: Whether the job checks its nodes instead of training.

    Raises:
        ConfigError: If an option's value does not fit on one line.
    """
    quoted_folder = shlex.quote(str(folder))
    # A bash array makes the glob expand, and $run_dir is its first element.
    run_dir = quoted_folder if array is None else f'({quoted_folder}/"$SLURM_ARRAY_TASK_ID"-*)'
    options = {"no-kill": elastic, **_options(request, site, name, folder, array)}
    if doctor:  # A check has no round to finish, and nothing to resume.
        options |= {"signal": None, "requeue": None}
    arguments = (" --elastic" if elastic else "") + (f" --spares {spares}" if spares else "")

    lines = [
        "#!/bin/bash",
        f"{WRITTEN_BY} `sbatch` this file again, from the same folder, to resume the run.",
        *(_directive(key, value) for key, value in options.items() if value not in (None, False)),
        "",
        # The site's prolog and launcher may read this, and Slurm 23.02.3 and 23.02.4 do not set it.
        'export SLURM_NTASKS="${SLURM_NTASKS:-$((SLURM_NNODES * SLURM_NTASKS_PER_NODE))}"',
        *(f"module load {shlex.quote(module)}" for module in site.modules),
        *site.prolog,
        # The job appends its id to the folder's list when it starts and when it ends.
        f'note() {{ echo "${{SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}" >>{quoted_folder}/{JOB_ID_FILE}; }}',
        "note && trap note EXIT  # so that a job that was refused meanwhile is not the last line",
        # From here on: the variables that job.sh reads.
        f"run_dir={run_dir}",
        f"python=({site.python or shlex.quote(sys.executable)})",
    ]
    if site.launcher and not elastic:
        lines.append(f"launcher=({site.launcher})")
    if doctor:
        lines.append("doctor=yes")
    lines.append(f'source {shlex.quote(str(BODY))} "$run_dir/{SETTINGS}"{arguments}')
    return "\n".join(lines) + "\n"


def _options(
    request: AllocationRequest, site: ClusterDefaults, name: str, folder: Path, array: str | None
) -> Mapping[str, bool | int | str | None]:
    """Return sbatch's long options. The caller omits those whose value is None or False."""
    time_limit = parse_time_limit(request.time or "0") or math.inf
    notice = int(min(_NOTICE, time_limit / 4))
    # Each array task gets its own output file (%A_%a). A literal percent sign in the path is doubled.
    job_pattern = "%j" if array is None else "%A_%a"
    output = f"{str(folder).replace('%', '%%')}/{OUTPUT}{job_pattern}.out"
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
        "requeue": not site.sbatch.get("no-requeue"),
        **site.sbatch,
    }


def _directive(key: str, value: bool | int | str | None) -> str:
    line = f"#SBATCH --{key}" if value is True else f"#SBATCH --{key}={shlex.quote(str(value))}"
    if not line.isprintable():
        raise ConfigError(f"{key}: got {value!r}, expected a value that stands on one line")
    return line
