"""A job's script: #SBATCH directives, the cluster's set-up lines, and the shared job body.

The script is also the record of the job's options, from which a resumed job takes them.
"""

import math
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from hpc_fl.cluster.slurm.allocation import AllocationRequest, Options
from hpc_fl.cluster.slurm.commands import parse_time_limit
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.cluster.slurm.option_names import full_name
from hpc_fl.errors import EXIT_CONFIG, ConfigError

BODY: Final = Path(__file__).with_name("job.sh")
SETTINGS: Final = "submitted.yaml"
"""The snapshot of the configuration in the run's folder. The original may change while the job is queued."""
SCRIPT: Final = "job.sbatch"
WRITTEN_BY: Final = "# Written by hpc-fl submit."
JOB_ID_FILE: Final = "job.id"
"""The file of Slurm job ids. A line is appended whenever a job is submitted, starts or ends."""
OUTPUT: Final = "slurm-"
"""The prefix of the jobs' output files."""
_NOTICE: Final = 120
"""Seconds before the time limit at which the run is asked to stop, capped at a quarter of the limit."""
_MODULE_LOAD: Final = re.compile(r"\s*module (?:load|add) ([\w./+@ -]+)")
_DIRECTIVE: Final = re.compile(r"^#SBATCH\s+(.+)$", re.MULTILINE)
_REMOVED: Final = "# Removed options:"
"""The start of the line that names the options which a resumed job must not take from the defaults."""
_INDICES: Final = re.compile(r"(\d+)(?:-(\d+)(?::([1-9]\d*))?)?")
_SHORT_OPTIONS: Final = {
    "-A": "account", "-C": "constraint", "-G": "gpus", "-J": "job-name", "-N": "nodes", "-c": "cpus-per-task",
    "-p": "partition", "-q": "qos", "-t": "time", "-w": "nodelist", "-x": "exclude",
}  # fmt: skip


@dataclass(frozen=True)
class Work:
    """What a job runs.

    Attributes:
        kind: ``hpc-fl train``, the user's script, the scaling sweep or the check of the nodes.
        arguments: The script with its arguments, or the arguments of the scaling sweep.
        tasks: For a sweep, the name of the run's folder for each task of the array.
        at_once: The most tasks that run at the same time.
        elastic: Whether the job continues when it loses a node. It then uses no launcher.
        spares: The number of an elastic job's tasks that wait as spares.
    """

    kind: Literal["train", "script", "scaling", "doctor"] = "train"
    arguments: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    at_once: int | None = None
    elastic: bool = False
    spares: int = 0


TRAINING: Final = Work()


@dataclass(frozen=True)
class StoredJob:
    """The sbatch options that the user has chosen for an earlier job, and its work without the tasks."""

    options: Options = field(default_factory=dict)
    work: Work = TRAINING


def render(
    request: AllocationRequest, site: ClusterDefaults, name: str, folder: Path, work: Work = TRAINING
) -> str:
    """Return the text of the sbatch script.

    Args:
        request: The resources to request.
        site: The cluster's defaults.
        name: The job's name.
        folder: The absolute path of the run or the sweep.
        work: What the job runs.

    Raises:
        ConfigError: If an option's value does not fit on one line.
    """
    quoted_folder = shlex.quote(str(folder))
    options = _options(request, site, name, folder, work)
    number = "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}" if options["array"] else "$SLURM_JOB_ID"
    removed = [key for key, value in site.sbatch.items() if value is False and key.isprintable()]
    tasks_per_node = f"${{SLURM_NTASKS_PER_NODE:-{request.ntasks_per_node}}}"
    lines = [
        "#!/bin/bash",
        f"{WRITTEN_BY} `sbatch` this file again to resume the run.",
        *(_directive(key, value) for key, value in options.items() if value is not False),
        f"{_REMOVED} {' '.join(removed)}" if removed else "",
        # The site's prolog and launcher may read this, and Slurm 23.02.3 and 23.02.4 do not set it.
        f'export SLURM_NTASKS="${{SLURM_NTASKS:-$((SLURM_NNODES * {tasks_per_node}))}}"',
        *_set_up(site),
        # The job appends its id to the folder's list when it starts and when it ends.
        f'note() {{ echo "{number}" >>{quoted_folder}/{JOB_ID_FILE}; }}',
        "note && trap note EXIT  # so that a job that was refused meanwhile is not the last line",
    ]

    # From here on: the variables that job.sh reads.
    if work.tasks:
        lines.append(f"tasks=({shlex.join(work.tasks)})")
        lines.append(f'run_dir={quoted_folder}/"${{tasks[SLURM_ARRAY_TASK_ID]:?this job has no such task}}"')
    elif options["array"]:
        lines.append(f'run_dir={quoted_folder}/"${{SLURM_ARRAY_TASK_ID:?this job must be an array}}"')
        lines.append('mkdir -p -- "$run_dir"')
    else:
        lines.append('unset "${!SLURM_ARRAY_@}"  # of a job that has submitted this one')
        lines.append(f"run_dir={quoted_folder}")
    lines.append(f"python=({site.python or shlex.quote(sys.executable)})")
    if site.launcher and not work.elastic:
        lines.append(f"launcher=({site.launcher})")
    if work.kind == "doctor":
        lines.append("doctor=yes")
    elif work.kind == "scaling":
        lines.append("hpc_fl_scaling=yes")
    if work.kind == "script":
        passed = _passed_options(working_folder(site) / work.arguments[0], work.arguments[1:])
        lines.append(f"hpc_fl_passes={shlex.quote(' '.join(passed))}")

    arguments = f'"$run_dir/{SETTINGS}"' if work.kind == "train" else shlex.join(work.arguments)
    if work.elastic:
        arguments += " --elastic"
    if work.spares:
        arguments += f" --spares {work.spares}"
    lines.append(f"source {shlex.quote(str(BODY))} {arguments}")
    return "\n".join(lines) + "\n"


def _set_up(site: ClusterDefaults) -> list[str]:
    """Return the lines that load the modules and run the prolog. A module that fails ends the job."""
    lines = [_load_modules([module]) for module in site.modules]
    for line in site.prolog:
        load = _MODULE_LOAD.fullmatch(line)
        lines.append(_load_modules(load[1].split()) if load else line)
    return lines


def _load_modules(modules: list[str]) -> str:
    # Some versions of Lmod and of Environment Modules report a failure although they have loaded the module.
    loaded = " && ".join(f'":$LOADEDMODULES:" == *:{shlex.quote(module)}[:/]*' for module in modules)
    command = f"module load {shlex.join(modules)}"
    message = shlex.quote(f"hpc-fl: {command} failed, so the job ends; correct slurm.yaml, and submit again")
    return f"{command} || [[ {loaded} ]] ||\n    {{ echo {message} >&2; exit {EXIT_CONFIG}; }}"


def working_folder(site: ClusterDefaults) -> Path:
    """Return the absolute path of the folder in which the job runs."""
    return Path(str(site.sbatch.get("chdir") or ".")).absolute()


def array_indices(array: object) -> list[range]:
    """Parse a value of sbatch's ``--array``, such as "0,4-16:4%2". Raises ConfigError if it is invalid."""
    indices = []
    for entry in str(array).partition("%")[0].split(","):
        if (match := _INDICES.fullmatch(entry)) is None:
            raise ConfigError(f"--sbatch array: got {array!r}, expected e.g. 0-4, 1,3,5 or 0-15:4%2")
        first, last, step = match.groups()
        indices.append(range(int(first), int(last or first) + 1, int(step or 1)))
    return indices


def _passed_options(script: Path, arguments: Sequence[str]) -> list[str]:
    """Return those of ``--run-dir`` and ``--resume`` that the job passes to a script which defines them."""
    defined = re.findall(r"""(["'])(--run-dir|--resume)\1""", script.read_text(errors="replace"))
    names = {name for _, name in defined}
    has_own_folder = any(argument.partition("=")[0] == "--run-dir" for argument in arguments)
    if has_own_folder or "--run-dir" not in names:
        return []
    return ["--run-dir", "--resume"] if "--resume" in names else ["--run-dir"]


def read_job(folder: Path) -> StoredJob | None:
    """Return the job whose script any release has written into the folder, or None if there is none.

    Raises:
        ConfigError: If the script is another user's, or was edited so that its options cannot be read.
    """
    file = folder / SCRIPT
    try:
        text = file.read_text(errors="replace") if file.is_file() else ""
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read ({error.strerror}); choose another --run-dir") from error
    if WRITTEN_BY not in text:
        return None
    head, _, variables = text.partition("\npython=(")
    variables, _, command = variables.partition("\nsource ")
    try:
        options = _read_directives(head)
        arguments = tuple(shlex.split(command)[1:])
    except ValueError as error:
        raise ConfigError(
            f"{file}: cannot be read ({error}); write each option as #SBATCH --name=value, or remove the file"
        ) from error

    at_once = str(options.get("array", "")).partition("%")[2]
    if "\ndoctor=yes" in variables:
        work = Work("doctor")
    elif "\nhpc_fl_scaling=yes" in variables:
        work = Work("scaling", arguments)
    elif "\nhpc_fl_passes=" in variables:
        work = Work("script", arguments)
    else:
        spares = re.search(r" --spares (\d+)", command)
        work = Work(
            at_once=int(at_once) if at_once else None,
            elastic="--elastic" in arguments,
            spares=int(spares[1]) if spares else 0,
        )

    # Leave out what render derives from the folder, the time limit and the work.
    if str(options.get("output")).endswith((f"/{OUTPUT}%j.out", f"/{OUTPUT}%A_%a.out")):
        del options["output"]
    if options.get("signal") == _signal(str(options.get("time", "0"))):
        del options["signal"]
    if work.elastic:
        options.pop("no-kill", None)
    if options.get("array") and not (work.kind == "script" and "${SLURM_ARRAY_TASK_ID:?" in head):
        del options["array"]
    return StoredJob(options, work)


def _read_directives(text: str) -> dict[str, bool | int | str]:
    """Return a script's sbatch options by their full names. Raises ValueError for an unknown short one."""
    removed = text.partition(f"\n{_REMOVED}")[2].partition("\n")[0]
    options: dict[str, bool | int | str] = dict.fromkeys(removed.split(), False)
    key = ""
    for word in shlex.split("\n".join(_DIRECTIVE.findall(text)), comments=True):
        if word.startswith("--"):
            spelling, sign, value = word.partition("=")
            key = full_name(spelling)
            options[key] = value if sign else True
        elif word[:2] in _SHORT_OPTIONS:
            key = _SHORT_OPTIONS[word[:2]]
            options[key] = word[2:] or True
        elif options.get(key) is True and not word.startswith("-"):
            options[key] = word
        else:
            raise ValueError(f"#SBATCH {word}")
    return options


def _signal(time: str) -> str:
    """Return the value of ``--signal`` for a time limit. The signal is for job.sh, not for the ranks."""
    time_limit = parse_time_limit(time) or math.inf
    return f"B:USR1@{int(min(_NOTICE, time_limit / 4))}"


def _options(
    request: AllocationRequest, site: ClusterDefaults, name: str, folder: Path, work: Work
) -> Mapping[str, bool | int | str]:
    """Return sbatch's long options. The caller omits those whose value is False."""
    array = site.sbatch.get("array", False)
    if work.tasks:  # A sweep is a job array, such as 0-9%4 for ten runs, four at a time.
        array = f"0-{len(work.tasks) - 1}" + (f"%{work.at_once}" if work.at_once else "")
    # Each array task gets its own output file (%A_%a). A literal percent sign in the path is doubled.
    job_pattern = "%A_%a" if array else "%j"
    output = f"{str(folder).replace('%', '%%')}/{OUTPUT}{job_pattern}.out"
    options: dict[str, bool | int | str] = {
        "no-kill": work.elastic,
        "job-name": name,
        "nodes": request.nodes,
        "ntasks-per-node": request.ntasks_per_node,
        "cpus-per-task": request.cpus_per_task,
        "gpus-per-node": request.gpus_per_node or False,
        "time": request.time or False,
        "partition": request.partition or False,
        "account": site.account or False,
        "qos": site.qos or False,
        "output": output,
        "open-mode": "append",  # the output of earlier starts stays
        "signal": _signal(request.time or "0"),
        "requeue": not site.sbatch.get("no-requeue"),
        **site.sbatch,
        "array": array,
        "chdir": str(working_folder(site)),
    }
    if work.kind == "doctor":  # A check has no round to finish, and nothing to resume.
        options |= {"signal": False, "requeue": False}
    return options


def _directive(key: str, value: bool | int | str) -> str:
    quoted = shlex.quote(str(value))
    if "\\" in quoted:  # Unlike a shell, sbatch takes a backslash for an escape in single quotes too.
        quoted = '"' + re.sub(r'([\\"])', r"\\\1", str(value)) + '"'
    line = f"#SBATCH --{key}" if value is True else f"#SBATCH --{key}={quoted}"
    if not line.isprintable():
        raise ConfigError(f"{key}: got {value!r}, expected a value that stands on one line")
    return line
