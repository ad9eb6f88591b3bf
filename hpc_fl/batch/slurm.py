"""Slurm's own commands: what a cluster has, whether a job could run there, and what became of jobs."""

import math
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hpc_fl.errors import ConfigError, HpcFlError

_TIME_LIMIT: Final = 60.0
_GPUS: Final = re.compile(r"\bgpu:(?:[^:,()]+:)?(\d+)")
_TIME: Final = re.compile(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?")
_OVER: Final = frozenset(
    (
        "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "LAUNCH_FAILED", "NODE_FAIL",
        "OUT_OF_MEMORY", "PREEMPTED", "RECONFIG_FAIL", "REVOKED", "TIMEOUT",
    )
)  # fmt: skip
"""Slurm's states of a job that is over. There are more others, and new versions add some."""
_HEARS: Final = ("RUNNING", "SIGNALING", "RESIZING")
_IS_HALTED: Final = ("SUSPENDED", "STOPPED")
_NO_LIMIT: Final = ("INFINITE", "UNLIMITED", "-1")
_OWN_WORDS: Final = re.compile(r"^\w+: (error: |fatal: )?")


@dataclass(frozen=True)
class Nodes:
    """So many alike nodes of a partition; ``limit``: how long a job may take there, as Slurm writes it."""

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
    """What Slurm says of a job, or of one task of an array: ``number`` is 12 or 12_3. ``script``: what sbatch
    was given.
    """

    number: str
    state: str
    reason: str
    elapsed: str
    nodes: str
    script: Path

    @property
    def submitted_as(self) -> str:
        """The number that sbatch printed: that of the array, for a task."""
        return self.number.partition("_")[0]

    @property
    def task(self) -> str | None:
        """Its number within the array, if it is of one."""
        return self.number.partition("_")[2] or None

    @property
    def waits_or_runs(self) -> bool:
        """Whether it will write its run's folder."""
        return self.state not in _OVER


def installed() -> bool:
    """Whether this machine has Slurm's commands."""
    return shutil.which("sbatch") is not None


def ask(*command: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command of Slurm, with ``text`` as its input. Raises ConfigError where there is no Slurm."""
    if not installed():
        raise ConfigError(
            f"no Slurm on this machine ({command[0]} is not on PATH): submit from a login node of the "
            "cluster; `hpc-fl submit --dry-run` shows the script, `hpc-fl train -n` runs here"
        )
    try:
        return subprocess.run(
            command, input=text or "", capture_output=True, text=True, check=False, timeout=_TIME_LIMIT
        )
    except subprocess.TimeoutExpired as error:
        raise HpcFlError(
            f"{command[0]} did not answer within {_TIME_LIMIT:g} s: try again when Slurm's controller is back"
        ) from error


def said(done: subprocess.CompletedProcess[str]) -> str:
    """What the command had to say, as one line without its own name."""
    lines = (done.stderr or done.stdout).splitlines()
    return "; ".join(dict.fromkeys(_OWN_WORDS.sub("", line) for line in lines if line.strip()))


def cluster() -> list[Nodes]:
    """The nodes of all partitions, alike ones together. Raises ConfigError and HpcFlError."""
    done = ask("sinfo", "--all", "--noconvert", "--noheader", "--exact", "--format=%R|%P|%D|%c|%G|%l")
    if done.returncode:
        raise HpcFlError(f"Slurm cannot say which partitions there are: {said(done)}")
    return list(_nodes(done.stdout.splitlines()))


def _nodes(lines: Iterable[str]) -> Iterator[Nodes]:
    for line in lines:
        partition, marked, count, cpus, gres, limit = line.split("|")
        gpus = sum(map(int, _GPUS.findall(gres)))
        yield Nodes(partition, marked.endswith("*"), int(count), int(cpus), gpus, limit)


def seconds(text: str) -> float | None:
    """A time limit as sbatch reads it: minutes, m:s, h:m:s, d-h, d-h:m, d-h:m:s; infinity where it is 0 or
    says that there is none. None where the text is no time.
    """
    if text.upper() in _NO_LIMIT:
        return math.inf
    if (found := _TIME.fullmatch(text)) is None:
        return None
    days, *parts = (int(part or 0) for part in found.groups())
    units = (3600, 60, 1) if found[1] or found[4] else (60, 1, 0)
    return days * 86400 + sum(part * unit for part, unit in zip(parts, units, strict=True)) or math.inf


def jobs() -> dict[str, SlurmJob]:
    """This user's jobs that Slurm still knows, by number; those over for some minutes are forgotten."""
    done = ask(
        "squeue", "--all", "--noheader", "--array", "--me", "--states=all", "--format=%i|%T|%r|%M|%N|%o"
    )
    if done.returncode:
        raise HpcFlError(f"Slurm cannot say which jobs there are: {said(done)}")
    found = {}
    for line in done.stdout.splitlines():
        number, state, reason, elapsed, nodes, script = line.split("|", 5)
        found[number] = SlurmJob(number, state, reason, elapsed, nodes, Path(script).resolve())
    return found


def end(number: str, *, now: bool) -> None:
    """End a job, a task of an array, or all its tasks. Unless ``now``, those that run are asked to:
    ``job.sh`` takes SIGTERM as that. Raises HpcFlError, and ConfigError where nothing is left to end, or a
    job is suspended: it hears no signal.
    """
    living = [
        job for job in jobs().values() if number in (job.number, job.submitted_as) and job.waits_or_runs
    ]
    if not living:
        raise ConfigError(
            f"job {number} is over already; hpc-fl status {number} shows whether its run goes on in another"
        )
    deaf = [] if now else [job.number for job in living if job.state in _IS_HALTED]
    # Each by its own number: for one task, scancel --state=PENDING would end all of the array that wait.
    asked = [job.number for job in living if job.state in _HEARS and not now]
    ended = [job.number for job in living if job.number not in (*asked, *deaf)]
    for options, numbers in (([], ended), (["--signal=TERM", "--batch"], asked)):
        if numbers and (done := ask("scancel", *options, *numbers)).returncode:
            raise HpcFlError(f"job {number} cannot be ended: {said(done)}")
    if deaf:
        raise ConfigError(
            f"job {deaf[0]} is suspended, and cannot end its round: wait until it goes on, or end it at once "
            f"with hpc-fl cancel --now {deaf[0]}; its newest checkpoint stays"
        )
