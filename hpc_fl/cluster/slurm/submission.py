"""A submission on disk: a folder with the job script, the Slurm job ids and the folders of its runs.

::

    runs/digits-20261120-093000/        runs/digits-20261120-094500/                       a sweep
        job.sbatch  job.id                  job.sbatch  job.id  slurm-13_0.out  slurm-13_1.out
        submitted.yaml  slurm-12.out        0-seed-0/submitted.yaml ...   1-seed-1/submitted.yaml ...
        config.yaml  metrics.jsonl ...
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.sbatch_job import SbatchJob, submitted_here, writer_of
from hpc_fl.cluster.slurm.script import JOB_ID_FILE, OUTPUT, SETTINGS
from hpc_fl.errors import ConfigError, HpcFlError

_ELSEWHERE: Final = "elsewhere.txt"
"""A file in the runs folder that lists submission folders outside it, one per line."""
_REJECTED: Final = "rejected_after.txt"
"""A file in the runs folder with the id of the job that was the newest when a submission was rejected."""
_NUMBER: Final = re.compile(r"(\d+)(?:_(\d+))?")


@dataclass(frozen=True)
class Submission:
    """A submission's folder, with one of its jobs selected.

    Attributes:
        folder: The folder with the job script.
        job: The selected Slurm job id. Empty before the first job is submitted.
        task: The selected array task of a sweep, or None for all tasks.
        created: The folders that were created for it, which go again if Slurm rejects the job.
    """

    folder: Path
    job: str = ""
    task: str | None = None
    created: tuple[Path, ...] = ()

    @property
    def script(self) -> Path:
        """The path of the sbatch script."""
        return self.folder / "job.sbatch"

    @property
    def id_file(self) -> Path:
        """The path of the file that lists the submission's job ids."""
        return self.folder / JOB_ID_FILE

    @property
    def number(self) -> str:
        """The selected job's id: "12", or "12_3" for one task of a sweep."""
        return self.job if self.task is None else f"{self.job}_{self.task}"

    def numbers(self, jobs: Mapping[str, slurm.SlurmJob]) -> list[str]:
        """Return the ids of all the submission's jobs, with the most recently active one last."""
        script = self.script.resolve()
        by_hand = [job.submitted_as for job in jobs.values() if job.script == script]  # not yet in the file
        return [*by_hand, *self.id_file.read_text().split()]

    def writers(self, jobs: Mapping[str, slurm.SlurmJob]) -> list[slurm.SlurmJob]:
        """Return the active jobs, running ones first. The first holds the folder's lock, or will take it."""
        script = self.script.resolve()
        matching = [job for job in jobs.values() if job.script == script and self.task in (None, job.task)]
        active = [job for job in matching if job.waits_or_runs]
        return sorted(active, key=lambda job: (job.state == "PENDING", int(job.submitted_as)))

    def current(self, jobs: Mapping[str, slurm.SlurmJob]) -> Submission:
        """Return a copy that selects the job that now writes the folder, or else the newest job."""
        active = [job.submitted_as for job in self.writers(jobs)]
        return replace(self, job=active[0] if active else self.numbers(jobs)[-1])

    def runs(self) -> dict[str, Path]:
        """Return the selected runs' folders by job or task id."""
        if (self.folder / SETTINGS).exists():
            return {self.number: self.folder}
        # A sweep has a subfolder for each task, whose name starts with the task's number.
        tasks = {
            path.parent.name.partition("-")[0]: path.parent for path in self.folder.glob(f"*/{SETTINGS}")
        }
        return {
            f"{self.job}_{task}": tasks[task] for task in sorted(tasks, key=int) if self.task in (None, task)
        }

    def outputs(self) -> list[Path]:
        """Return the selected job's Slurm output files, one for each task that has started."""
        return sorted(self.folder.glob(f"{OUTPUT}{self.number}[._]*"))


BatchJob = Submission | SbatchJob
"""A job that ``status``, ``logs`` and ``cancel`` act on."""


def remember(submission: Submission, runs: Path) -> None:
    """Register a submission whose folder is outside ``runs``, so that :func:`submissions` finds it."""
    if submission.folder.parent != runs.absolute():
        runs.mkdir(parents=True, exist_ok=True)
        with (runs / _ELSEWHERE).open("a") as file:
            file.write(f"{submission.folder}\n")


@contextmanager
def noting_rejection(runs: Path) -> Iterator[None]:
    """Record it if the submission inside the block fails, so that no older job is mistaken for its job."""
    try:
        yield
    except HpcFlError:
        with suppress(HpcFlError, OSError):
            older = find(None, runs).number
            runs.mkdir(exist_ok=True)
            (runs / _REJECTED).write_text(older)
        raise


def require_last_submitted(newest: BatchJob, runs: Path) -> None:
    """Raise ConfigError if a submission was rejected after the job ``newest``."""
    if (file := runs / _REJECTED).is_file() and file.read_text() == newest.number:
        raise ConfigError(
            "the last submit from here was rejected, so it has no job. For the job before it, run "
            f"hpc-fl logs {newest.number}"
        )


def submissions(runs: Path) -> Sequence[Submission]:
    """Return the submissions in ``runs`` or registered there, ordered by their highest job id."""
    registry = runs / _ELSEWHERE
    elsewhere = registry.read_text().splitlines() if registry.exists() else []
    registered = [Submission(Path(line)) for line in dict.fromkeys(elsewhere)]
    existing = [Submission(file.parent) for file in runs.glob(f"*/{JOB_ID_FILE}")]
    existing += [submission for submission in registered if submission.id_file.exists()]
    return sorted(existing, key=lambda log: max(map(int, log.numbers({}))))


def find(target: str | None, runs: Path) -> BatchJob:
    """Return the job with an id or a folder, or the newest one from here if ``target`` is None.

    For a folder, the job that writes it is selected, or else its newest. Raises ConfigError if none matches.
    """
    known_submissions = submissions(runs)
    jobs = slurm.jobs() if slurm.installed() else {}
    if target is None:
        return _newest(known_submissions, runs, jobs)

    # Try the target as a submission's folder, a sweep task's folder, a job id, and an sbatch job's folder.
    folder = Path(target)
    task = folder.name.partition("-")[0]
    for candidate in (Submission(folder), Submission(folder.parent, task=task)):
        if candidate.id_file.exists():
            return candidate.current(jobs)
    if id_match := _NUMBER.fullmatch(target):  # The groups are the job's id and the task's index, if any.
        for submission in known_submissions:
            if id_match[1] in submission.numbers(jobs):
                return Submission(submission.folder, id_match[1], id_match[2])
        if (job := SbatchJob(target, runs)).exists(jobs):
            return job
    if folder.is_dir() and (writer := writer_of(folder, runs)):
        return writer
    raise ConfigError(
        f"{target}: neither a job that Slurm or this directory knows, nor a job's folder; "
        "squeue --me lists your jobs, and an older one is found from the directory where it was submitted"
    )


def _newest(known: Sequence[Submission], runs: Path, jobs: Mapping[str, slurm.SlurmJob]) -> BatchJob:
    """Return the job with the highest id, among the ``known`` submissions and the user's own sbatch jobs."""
    owners = {number: submission for submission in known for number in submission.numbers(jobs)}
    newest = max([*owners, *submitted_here()], key=int, default=None)
    if newest is None:
        raise ConfigError("nothing was submitted from here: give a job id or the run's folder")
    return owners[newest].current(jobs) if newest in owners else SbatchJob(newest, runs)
