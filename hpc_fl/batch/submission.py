"""What was submitted: a folder with a script and the numbers of its jobs, and the folders of its runs.

::

    runs/digits-20261120-093000/        runs/digits-20261120-094500/                       a sweep
        job.sbatch  job.id                  job.sbatch  job.id  slurm-13_0.out  slurm-13_1.out
        submitted.yaml  slurm-12.out        0-seed-0/submitted.yaml ...   1-seed-1/submitted.yaml ...
        config.yaml  metrics.jsonl ...
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from hpc_fl.batch import slurm
from hpc_fl.batch.script import NUMBER, OUTPUT, SETTINGS
from hpc_fl.errors import ConfigError

_ELSEWHERE: Final = "elsewhere.txt"
"""Under the folder of runs: the folders of submissions that are not in it, a line each."""
_NUMBER: Final = re.compile(r"(\d+)(?:_(\d+))?")


@dataclass(frozen=True)
class Submission:
    """``job``: the number of the one that is meant; empty before there was one. ``task``: of a sweep the one
    that is meant; None: all.
    """

    folder: Path
    job: str = ""
    task: str | None = None

    @property
    def script(self) -> Path:
        """What sbatch was given."""
        return self.folder / "job.sbatch"

    @property
    def id_file(self) -> Path:
        """Where the numbers of its jobs are kept."""
        return self.folder / NUMBER

    @property
    def number(self) -> str:
        """The job's: 12, or 12_3 for one task of a sweep."""
        return self.job if self.task is None else f"{self.job}_{self.task}"

    def numbers(self, jobs: Mapping[str, slurm.SlurmJob]) -> list[str]:
        """Of all its jobs; the last is the one that submitted, started or ended last."""
        script = self.script.resolve()
        by_hand = [job.submitted_as for job in jobs.values() if job.script == script]  # not yet in the file
        return [*by_hand, *self.id_file.read_text().split()]

    def writers(self, jobs: Mapping[str, slurm.SlurmJob]) -> list[slurm.SlurmJob]:
        """Its jobs that run or wait. The first writes the folder, whose lock refuses the others."""
        script = self.script.resolve()
        ours = [job for job in jobs.values() if job.script == script and self.task in (None, job.task)]
        living = [job for job in ours if job.waits_or_runs]
        return sorted(living, key=lambda job: (job.state == "PENDING", int(job.submitted_as)))

    def current(self, jobs: Mapping[str, slurm.SlurmJob]) -> Submission:
        """With the job that writes the folder now, else with the newest."""
        living = [job.submitted_as for job in self.writers(jobs)]
        return replace(self, job=living[0] if living else self.numbers(jobs)[-1])

    def runs(self) -> dict[str, Path]:
        """The folders of the runs, by the number of the job or task that writes them."""
        if (self.folder / SETTINGS).exists():
            return {self.number: self.folder}
        tasks = {
            path.parent.name.partition("-")[0]: path.parent for path in self.folder.glob(f"*/{SETTINGS}")
        }
        return {
            f"{self.job}_{task}": tasks[task] for task in sorted(tasks, key=int) if self.task in (None, task)
        }

    def outputs(self) -> list[Path]:
        """What the job printed, a file for each task that has started."""
        return sorted(self.folder.glob(f"{OUTPUT}{self.number}[._]*"))


def remember(submission: Submission, runs: Path) -> None:
    """Let ``submissions(runs)`` find one whose folder is elsewhere."""
    if submission.folder.parent != runs.absolute():
        runs.mkdir(parents=True, exist_ok=True)
        with (runs / _ELSEWHERE).open("a") as file:
            file.write(f"{submission.folder}\n")


def submissions(runs: Path) -> Sequence[Submission]:
    """All under ``runs`` and those that :func:`remember` noted there; that with the newest job last."""
    noted = runs / _ELSEWHERE
    elsewhere = noted.read_text().splitlines() if noted.exists() else []
    there = [Submission(Path(line)) for line in dict.fromkeys(elsewhere)]
    found = [Submission(file.parent) for file in runs.glob(f"*/{NUMBER}")]
    found += [one for one in there if one.id_file.exists()]
    return sorted(found, key=lambda one: max(map(int, one.numbers({}))))


def find(target: str | None, runs: Path) -> Submission:
    """The submission with the job, or the folder, of this name; None: the newest. Of a folder, the job that
    writes it is meant, else its newest. Raises ConfigError.
    """
    there, jobs = submissions(runs), slurm.jobs() if slurm.installed() else {}
    if target is None:
        if not there:
            raise ConfigError(
                f"nothing was submitted from here: no {NUMBER} under {runs}; give the run's folder"
            )
        return there[-1].current(jobs)
    folder = Path(target)
    task = folder.name.partition("-")[0]
    for candidate in (Submission(folder), Submission(folder.parent, task=task)):
        if candidate.id_file.exists():
            return candidate.current(jobs)
    if found := _NUMBER.fullmatch(target):
        for one in there:
            if found[1] in one.numbers(jobs):
                return Submission(one.folder, found[1], found[2])
    known = ", ".join(one.numbers({})[-1] for one in there[-5:]) or "none"
    raise ConfigError(
        f"{target}: neither a job submitted from here ({runs} has: {known}) nor a folder with {NUMBER}"
    )
