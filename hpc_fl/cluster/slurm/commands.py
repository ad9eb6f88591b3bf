"""Wrappers of Slurm's commands (sinfo, squeue, scontrol, sacct, sbatch and scancel)."""

import math
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hpc_fl.errors import EXIT_FAILURE, EXIT_OK, ConfigError, HpcFlError

_TIME_LIMIT: Final = 60.0
_GPUS: Final = re.compile(r"\bgpu:(?:[^:,()]+:)?(\d+)")
_TIME: Final = re.compile(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?")
_FINAL_STATES: Final = frozenset(
    (
        "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "LAUNCH_FAILED", "NODE_FAIL",
        "OUT_OF_MEMORY", "PREEMPTED", "RECONFIG_FAIL", "REVOKED", "TIMEOUT",
    )
)  # fmt: skip
"""The states of a finished job. Any other state counts as active, because new Slurm versions add states."""
_SIGNALLABLE_STATES: Final = ("RUNNING", "SIGNALING", "RESIZING")
_SUSPENDED_STATES: Final = ("SUSPENDED", "STOPPED")
_NO_LIMIT: Final = ("INFINITE", "UNLIMITED", "-1")
_OF_THIS_JOB: Final = ("SLURM_ARRAY_", "SLURM_RESTART_COUNT", "SLURM_MEM_PER_", "SLURM_NTASKS_PER_")
"""Variables that Slurm sets only for some jobs, so that a job would keep those of the job that submits it."""
_MESSAGE_PREFIX: Final = re.compile(r"^\w+: (error: |fatal: )?")


@dataclass(frozen=True)
class NodeGroup:
    """A group of `count` identical nodes in a partition. `limit` is the time limit in Slurm's format."""

    partition: str
    is_default: bool
    count: int
    cpus: int
    gpus: int
    limit: str

    def __str__(self) -> str:
        return f"{self.count} with {self.cpus} CPUs and {self.gpus} GPUs in partition {self.partition}"


@dataclass(frozen=True)
class SlurmJob:
    """A job or array task as squeue reports it. `number` is "12" or "12_3", and `script` the sbatch file."""

    number: str
    state: str
    reason: str
    elapsed: str
    nodes: str
    script: Path

    @property
    def submitted_as(self) -> str:
        """The job id that sbatch printed. For an array task, this is the array's id."""
        return self.number.partition("_")[0]

    @property
    def task(self) -> str | None:
        """The index within the job array, or None for a plain job."""
        return self.number.partition("_")[2] or None

    @property
    def waits_or_runs(self) -> bool:
        """Whether the job is still active, and so may write to its run's folder."""
        return self.state not in _FINAL_STATES


def installed() -> bool:
    """Whether this machine has Slurm's commands."""
    return shutil.which("sbatch") is not None


def run_slurm_command(*command: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run a Slurm command with ``text`` on stdin, and return its result without checking the exit code.

    Raises ConfigError if Slurm is not installed, and HpcFlError if the command takes more than a minute.
    """
    if not installed():
        raise ConfigError(
            f"no Slurm on this machine ({command[0]} is not on PATH): submit from a login node of the "
            "cluster; `hpc-fl submit --dry-run` shows the script, `hpc-fl train -n` runs here"
        )
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_OF_THIS_JOB)}
    try:
        return subprocess.run(
            command, input=text or "", env=environment, capture_output=True, text=True, check=False,
            timeout=_TIME_LIMIT,
        )  # fmt: skip
    except subprocess.TimeoutExpired as error:
        raise HpcFlError(
            f"{command[0]} did not answer within {_TIME_LIMIT:g} s: try again when Slurm's controller is back"
        ) from error


def command_message(done: subprocess.CompletedProcess[str]) -> str:
    """Return a Slurm command's stderr (or else stdout) as one line, without the "sbatch: error:" prefixes."""
    lines = (done.stderr or done.stdout).splitlines()
    return "; ".join(dict.fromkeys(_MESSAGE_PREFIX.sub("", line) for line in lines if line.strip()))


def cluster() -> list[NodeGroup]:
    """Return the node groups of all partitions, from sinfo. Raises ConfigError or HpcFlError on failure."""
    done = run_slurm_command(
        "sinfo", "--all", "--noconvert", "--noheader", "--exact", "--format=%R|%P|%D|%c|%G|%l"
    )
    if done.returncode:
        raise HpcFlError(f"cannot list Slurm's partitions: {command_message(done)}")
    return list(_nodes(done.stdout.splitlines()))


def _nodes(lines: Iterable[str]) -> Iterator[NodeGroup]:
    """Parse the lines of sinfo. ``marked`` is the partition's name, with a star for the default one."""
    for line in lines:
        partition, marked, count, cpus, gres, limit = line.split("|")
        gpus = sum(map(int, _GPUS.findall(gres)))
        yield NodeGroup(partition, marked.endswith("*"), int(count), int(cpus), gpus, limit)


def parse_time_limit(text: str) -> float | None:
    """Parse a Slurm time limit (minutes, m:s, h:m:s, d-h, d-h:m or d-h:m:s) into seconds.

    Returns infinity for 0 or "UNLIMITED", and None if the text is not a time.
    """
    if text.upper() in _NO_LIMIT:
        return math.inf
    if (match := _TIME.fullmatch(text)) is None:
        return None
    days, *parts = (int(part or 0) for part in match.groups())
    starts_with_hours = match[1] or match[4]  # d-h, d-h:m, d-h:m:s or h:m:s
    units = (3600, 60, 1) if starts_with_hours else (60, 1, 0)
    seconds = days * 86400 + sum(part * unit for part, unit in zip(parts, units, strict=True))
    return seconds or math.inf


def jobs() -> dict[str, SlurmJob]:
    """Return this user's jobs by id, from squeue. Slurm forgets a job some minutes after it has finished."""
    done = run_slurm_command(
        "squeue", "--all", "--noheader", "--array", "--me", "--states=all", "--format=%i|%T|%r|%M|%N|%o"
    )
    if done.returncode:
        raise HpcFlError(f"cannot list Slurm's jobs: {command_message(done)}")
    listed = {}
    for line in done.stdout.splitlines():
        number, state, reason, elapsed, nodes, script = line.split("|", 5)
        # A heterogeneous job is listed as 12+0, 12+1, ... Its first component runs the script.
        number = number.removesuffix("+0")
        listed[number] = SlurmJob(number, state, reason, elapsed, nodes, Path(script).resolve())
    return {number: job for number, job in listed.items() if "+" not in number}


def active_tasks(number: str) -> list[SlurmJob]:
    """Return the job or task with this id, or the tasks of this array, as far as they wait or run."""
    return [job for job in jobs().values() if number in (job.number, job.submitted_as) and job.waits_or_runs]


def batch_jobs_in(folder: Path) -> set[str]:
    """Return the ids of this user's batch jobs whose working directory is `folder`."""
    if not installed():
        return set()
    columns = "--Format=BatchFlag:|,HetJobOffset:|,ArrayJobID:|,WorkDir:"
    done = run_slurm_command("squeue", "--all", "--noheader", "--me", "--states=all", columns)
    if done.returncode:
        raise HpcFlError(f"cannot list Slurm's jobs: {command_message(done)}")
    # Keep batch jobs (a nonzero flag), and of a heterogeneous job only the first component.
    rows = re.findall(r"^[1-9]\d*\|(?:0|N/A)\|(\d+)\|(.+)$", done.stdout, re.MULTILINE)
    return {number for number, work_dir in rows if Path(work_dir).resolve() == folder.resolve()}


def _records(number: str) -> list[str]:
    """Return scontrol's description of a job, or of each task of an array, or [] if Slurm has none."""
    shown = run_slurm_command("scontrol", "show", "job", number).stdout if installed() else ""
    return [
        record
        for record in shown.split("\n\n")
        if record.strip() and not re.search("HetJobOffset=[1-9]", record)
    ]


def output_files(number: str) -> list[Path]:
    """Return the paths of a job's standard output and error, while Slurm remembers the job."""
    records = "\n".join(_records(number))
    return [Path(name) for name in re.findall(r"^ +Std(?:Out|Err)=(.+)$", records, re.MULTILINE)]


def endings(number: str) -> list[tuple[str, int]]:
    """Return the state and exit code of a finished job, or of each task of an array.

    The code is 128 + N after signal N, and 0 only in the state COMPLETED.

    Raises:
        HpcFlError: If neither Slurm's controller nor its accounting knows the job.
    """
    records = "\n".join(_records(number))
    # Each entry is (state, exit code, signal).
    reported = re.findall(r"\bJobState=(\w+).*?\sExitCode=(\d+):(\d+)", records, re.DOTALL)
    if (not reported or "ArrayJobId=" in records) and shutil.which("sacct"):
        # The controller forgets an array's early tasks while the later ones still run.
        options = "--allocations", "--noheader", "--parsable2", "--format=State,ExitCode"
        accounted = run_slurm_command("sacct", f"--jobs={number}", *options).stdout
        reported += re.findall(r"^(\w+).*\|(\d+):(\d+)$", accounted, re.MULTILINE)
    finished = [ending for ending in reported if ending[0] in _FINAL_STATES]
    if not finished:
        raise HpcFlError(
            f"job {number} has ended, but Slurm no longer knows its exit code; see hpc-fl status {number}"
        )
    return [(state, _exit_code(state, int(code), int(signum))) for state, code, signum in finished]


def _exit_code(state: str, code: int, signum: int) -> int:
    if state == "COMPLETED":
        return EXIT_OK
    return code or (128 + signum if signum else EXIT_FAILURE)


def cancel_job(number: str, *, now: bool, trains: Callable[[SlurmJob], bool] = lambda _: True) -> bool:
    """Cancel a job, an array task, or a whole array.

    Unless ``now`` is set, a running job that ``trains`` gets SIGTERM, on which ``job.sh`` stops it after the
    current round. Any other job has no round to finish, and is cancelled at once. A running job can no
    longer be requeued afterwards.

    Returns:
        Whether a job finishes its round first.

    Raises:
        ConfigError: If the job has already finished, or is suspended and so cannot handle the signal.
        HpcFlError: If scancel fails.
    """
    if not (active := active_tasks(number)):
        raise ConfigError(
            f"job {number} is over already; hpc-fl status {number} shows whether another job resumed its run"
        )
    suspended = [] if now else [job.number for job in active if job.state in _SUSPENDED_STATES]
    # Cancel by id: given one task, scancel --state=PENDING would cancel all pending tasks of the array.
    signalled = [job.number for job in active if job.state in _SIGNALLABLE_STATES and not now and trains(job)]
    cancelled = [job.number for job in active if job.number not in (*signalled, *suspended)]

    # In a preemption's grace time, a job cannot always tell our signal from Slurm's, and would requeue.
    if running := [job.number for job in active if job.state in _SIGNALLABLE_STATES]:
        run_slurm_command("scontrol", "update", f"JobId={','.join(running)}", "Requeue=0")
    for options, numbers in (([], cancelled), (["--signal=TERM", "--batch"], signalled)):
        if numbers and (done := run_slurm_command("scancel", *options, *numbers)).returncode:
            raise HpcFlError(f"job {number} cannot be ended: {command_message(done)}")

    if suspended:
        raise ConfigError(
            f"job {suspended[0]} is suspended, and cannot end its round: wait until it resumes, or end it "
            f"at once with hpc-fl cancel --now {suspended[0]}; its newest checkpoint stays"
        )
    return bool(signalled)
