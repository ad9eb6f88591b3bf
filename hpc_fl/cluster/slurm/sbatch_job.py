"""A job that the user has submitted with sbatch, as from a template in ``slurm/``.

Such a job has no folder before it starts, so it is known from Slurm and from its output files.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.script import OUTPUT
from hpc_fl.comm.launch.job_notes import noted_runs

_DEFAULT_OUTPUT: Final = re.compile(rf"{OUTPUT}(\d+(?:_\d+)?)\.out")
_ANNOUNCEMENT: Final = re.compile(r"hpc-fl job (\S+): the run's folder is (.+)")
"""The line that job.sh prints before it starts the ranks."""
_ANNOUNCED_WITHIN: Final = 10_000
"""The lines of an output that are searched. The output of a user's script has no announcement."""
_TEMPLATE_FOLDERS: Final = ("job", "scaling", "sweep")
"""The templates write to ``runs/KIND-JOBID``, and a sweep's tasks to numbered folders there."""


@dataclass(frozen=True)
class SbatchJob:
    """A job ("12"), a whole array or one of its tasks ("12_3"), and the folder that holds the user's runs."""

    number: str
    runs_folder: Path

    def outputs(self) -> list[Path]:
        """Return the job's output and error files that exist so far."""
        files = [file for number, file in _default_outputs().items() if self._includes(number)]
        files += slurm.output_files(self.number)
        return sorted({file.resolve() for file in files if file.is_file()})

    def runs(self) -> dict[str, Path]:
        """Return the folders of the job's results by job or task id, as far as they are known yet."""
        job = self.number.partition("_")[0]
        folders: dict[str, Path] = {}
        for kind in _TEMPLATE_FOLDERS:
            if (folder := self.runs_folder / f"{kind}-{job}").is_dir():
                tasks = {f"{job}_{task.name}": task for task in folder.iterdir() if task.name.isdecimal()}
                folders |= tasks or {job: folder}
        for output in self.outputs():
            folders |= _announced_run(output)
        return {number: latest_run(folder) for number, folder in folders.items() if self._includes(number)}

    def exists(self, jobs: Mapping[str, slurm.SlurmJob]) -> bool:
        """Return whether the job is among Slurm's `jobs`, or has left files here."""
        return any(map(self._includes, jobs)) or bool(self.outputs() or self.runs())

    def _includes(self, number: str) -> bool:
        """Return whether the id ``number`` is this job, or a task of this array."""
        return self.number in (number, number.partition("_")[0])


def latest_run(folder: Path) -> Path:
    """Return the run that a job's script has last trained, or else the job's own ``folder``."""
    return [folder, *noted_runs(folder)][-1]


def submitted_here() -> list[str]:
    """Return the ids of the jobs that were submitted from the working directory, the newest first."""
    numbers = {number.partition("_")[0] for number in _default_outputs()}
    return sorted(numbers | slurm.batch_jobs_in(Path.cwd()), key=int, reverse=True)


def writer_of(folder: Path, runs: Path) -> SbatchJob | None:
    """Return the newest job from the working directory whose results are in `folder`, if there is one."""
    for number in submitted_here():
        for task, run in SbatchJob(number, runs).runs().items():
            if run.resolve() in (folder.resolve(), latest_run(folder).resolve()):
                return SbatchJob(task, runs)
    # No job from here names the folder, but a template's folder has the job's id in its name.
    kind, _, number = folder.name.partition("-")
    return SbatchJob(number, folder.parent) if kind in _TEMPLATE_FOLDERS and number.isdecimal() else None


def _default_outputs() -> dict[str, Path]:
    """Return the files in the working directory that have sbatch's default name, by job or task id."""
    return {match[1]: file for file in Path().iterdir() if (match := _DEFAULT_OUTPUT.fullmatch(file.name))}


def _announced_run(output: Path) -> dict[str, Path]:
    """Return the run's folder that job.sh has announced in an output file, by job or task id."""
    with output.open(errors="replace") as lines:
        matches = map(_ANNOUNCEMENT.match, islice(lines, _ANNOUNCED_WITHIN))
        return {match[1]: Path(match[2]) for match in matches if match}
