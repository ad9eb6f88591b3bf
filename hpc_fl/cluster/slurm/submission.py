"""A submission on disk: a folder with the job script, the Slurm job ids and the folders of its runs.

::

    runs/digits-20261120-093000/        runs/digits-20261120-094500/                       a sweep
        job.sbatch  job.id                  job.sbatch  job.id  tasks.json  slurm-13_0.out  slurm-13_1.out
        submitted.yaml  slurm-12.out        0-seed-0/submitted.yaml ...   1-seed-1/submitted.yaml ...
        config.yaml  metrics.jsonl ...
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.sbatch_job import SbatchJob, latest_run, submitted_here, writer_of
from hpc_fl.cluster.slurm.script import JOB_ID_FILE, OUTPUT, SCRIPT, SETTINGS
from hpc_fl.comm.launch.job_notes import noted_runs
from hpc_fl.core.outputs import replace_durably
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
        task: The selected task of that job's array, or None for all tasks.
        created: The folders that were created for it, which go again if Slurm rejects the job.
    """

    folder: Path
    job: str = ""
    task: str | None = None
    created: tuple[Path, ...] = ()

    @property
    def script(self) -> Path:
        """The path of the sbatch script."""
        return self.folder / SCRIPT

    @property
    def id_file(self) -> Path:
        """The path of the file that lists the submission's job ids."""
        return self.folder / JOB_ID_FILE

    @property
    def tasks_file(self) -> Path:
        """The path of the file that lists, for each job of a sweep, the folder's name for each task."""
        return self.folder / "tasks.json"

    @property
    def number(self) -> str:
        """The selected job's id: "12", or "12_3" for one task of a sweep."""
        return self.job if self.task is None else f"{self.job}_{self.task}"

    def numbers(self, jobs: Mapping[str, slurm.SlurmJob]) -> list[str]:
        """Return the ids of all the submission's jobs, with the most recently active one last."""
        script = self.script.resolve()
        by_hand = [job.submitted_as for job in jobs.values() if job.script == script]  # not yet in the file
        return [*by_hand, *(self.id_file.read_text().split() if self.id_file.exists() else ())]

    def writers(self, jobs: Mapping[str, slurm.SlurmJob]) -> list[slurm.SlurmJob]:
        """Return the active jobs, running ones first. The first holds the folder's lock, or will take it."""
        script = self.script.resolve()
        active = [job for job in jobs.values() if job.script == script and job.waits_or_runs]
        return sorted(active, key=lambda job: (job.state == "PENDING", int(job.submitted_as)))

    def task_writers(self, jobs: Mapping[str, slurm.SlurmJob]) -> dict[str, slurm.SlurmJob]:
        """Return the first active job of each of a sweep's runs, by the name of the run's folder."""
        active = self.writers(jobs)
        tasks = {number: self.tasks_of(number) for number in {job.submitted_as for job in active}}
        writers: dict[str, slurm.SlurmJob] = {}
        for job in active:
            if name := tasks[job.submitted_as].get(job.task or ""):
                writers.setdefault(name, job)
        return writers

    def current(self, jobs: Mapping[str, slurm.SlurmJob]) -> Submission:
        """Return a copy that selects the job that now writes the folder, or else the newest job."""
        active = [job.submitted_as for job in self.writers(jobs)]
        return replace(self, job=active[0] if active else self.numbers(jobs)[-1])

    def tasks_of(self, job: str) -> dict[str, str]:
        """Return the names of a sweep's folders by the task of the job ``job``. A single run has none."""
        if recorded := self._recorded_tasks():
            # A job that the user has submitted with sbatch has the newest script's tasks.
            return recorded.get(job) or [*recorded.values()][-1]
        # Without the file, each folder's name starts with its task's number.
        names = sorted(path.parent.name for path in self.folder.glob(f"[0-9]*-*/{SETTINGS}"))
        by_task = {name.partition("-")[0]: name for name in reversed(names)}
        return {task: by_task[task] for task in sorted(filter(str.isdecimal, by_task), key=int)}

    def all_tasks(self, jobs: Mapping[str, slurm.SlurmJob]) -> dict[str, dict[str, str]]:
        """Return :meth:`tasks_of` for each of the submission's jobs, from the oldest to the newest."""
        return {job: self.tasks_of(job) for job in sorted(set(self.numbers(jobs)), key=int)}

    def record_tasks(self, tasks: Mapping[str, Mapping[str, str]]) -> None:
        """Replace the file that :meth:`tasks_of` reads."""
        replace_durably(self.tasks_file, json.dumps(tasks, indent=1).encode())

    def _recorded_tasks(self) -> dict[str, dict[str, str]]:
        with suppress(FileNotFoundError, ValueError):
            recorded = json.loads(self.tasks_file.read_text())
            if is_task_list(recorded):
                return dict(recorded)
        return {}

    def latest_tasks(self, jobs: Mapping[str, slurm.SlurmJob]) -> dict[str, str]:
        """Return the id of the active or else the newest task of each of a sweep's runs, by folder name."""
        latest: dict[str, str] = {}
        for job, tasks in self.all_tasks(jobs).items():
            latest |= {name: f"{job}_{task}" for task, name in tasks.items()}
        return latest | {name: job.number for name, job in self.task_writers(jobs).items()}

    def runs(self) -> dict[str, Path]:
        """Return the selected runs' folders by job or task id."""
        if (self.folder / SETTINGS).exists() or not (tasks := self.tasks_of(self.job)):
            return {self.number: latest_run(self.folder)}
        return {
            f"{self.job}_{task}": latest_run(self.folder / name)
            for task, name in tasks.items()
            if self.task in (None, task)
        }

    def outputs(self) -> list[Path]:
        """Return the selected job's Slurm output files, one for each task that has started."""
        return sorted(self.folder.glob(f"{OUTPUT}{self.number}[._]*"))


def is_task_list(content: object) -> bool:
    """Return whether this is the content of a sweep's ``tasks.json``, and not of the user's own."""
    return isinstance(content, dict) and all(
        job.isdecimal() and isinstance(tasks, dict) for job, tasks in content.items()
    )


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

    # Try the target as a submission's folder, a sweep task's folder, a job id, and any job's run.
    folder = Path(target)
    if Submission(folder).id_file.exists():
        return Submission(folder).current(jobs)
    if number := Submission(folder.parent).latest_tasks(jobs).get(folder.name):
        job_id, _, task = number.partition("_")
        return Submission(folder.parent, job_id, task)
    if id_match := _NUMBER.fullmatch(target):  # The groups are the job's id and the task's index, if any.
        for submission in known_submissions:
            if id_match[1] in submission.numbers(jobs):
                return Submission(submission.folder, id_match[1], id_match[2])
        if (job := SbatchJob(target, runs)).exists(jobs):
            return job
    if folder.is_dir() and (writer := _script_of(folder, known_submissions, jobs) or writer_of(folder, runs)):
        return writer
    raise ConfigError(
        f"{target}: neither a job that Slurm or this directory knows, nor a job's folder; "
        "squeue --me lists your jobs, and an older one is found from the directory where it was submitted"
    )


def _script_of(run: Path, known: Sequence[Submission], jobs: Mapping[str, slurm.SlurmJob]) -> BatchJob | None:
    """Return the newest job whose script has trained in the folder ``run``."""
    for submission in reversed(known):
        if run.resolve() in noted_runs(submission.folder):
            return submission.current(jobs)
        for name, number in submission.latest_tasks(jobs).items():
            if run.resolve() in noted_runs(submission.folder / name):
                job_id, _, task = number.partition("_")
                return Submission(submission.folder, job_id, task)
    return None


def jobs_of(batch: BatchJob, target: str | None) -> list[BatchJob]:
    """Return the job that :func:`find` has found for ``target``, or all jobs if that is a sweep's folder."""
    if not isinstance(batch, Submission) or batch.task is not None or target == batch.number:
        return [batch]
    jobs = slurm.jobs() if slurm.installed() else {}
    latest = {number.partition("_")[0] for number in batch.latest_tasks(jobs).values()}
    active = {job.submitted_as for job in batch.writers(jobs)}
    if not latest:
        return [batch]
    return [replace(batch, job=job) for job in sorted(latest | active, key=int)]


def _newest(known: Sequence[Submission], runs: Path, jobs: Mapping[str, slurm.SlurmJob]) -> BatchJob:
    """Return the job with the highest id, among the ``known`` submissions and the user's own sbatch jobs."""
    owners = {number: submission for submission in known for number in submission.numbers(jobs)}
    newest = max([*owners, *submitted_here()], key=int, default=None)
    if newest is None:
        raise ConfigError("nothing was submitted from here: give a job id or the run's folder")
    return owners[newest].current(jobs) if newest in owners else SbatchJob(newest, runs)
