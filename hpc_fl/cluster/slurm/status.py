"""The progress of a job's runs, and the table that ``hpc-fl status`` prints."""

import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.script import SETTINGS
from hpc_fl.cluster.slurm.submission import BatchJob, Submission
from hpc_fl.config.load import read_yaml
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.units import terminal
from hpc_fl.engine.rundir import RunDir

_LONGEST_START: Final = 600.0
"""After so many seconds a run counts as training, whatever the clock of its file system says."""


def print_progress(batch: BatchJob) -> None:
    """Print a table with each run's Slurm state, current round and latest accuracy or loss."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for column in ("job", "state", "why", "runs for", "on", "round", "score", "folder"):
        table.add_column(column, overflow="fold")
    for job, folder in _rows(batch, slurm.jobs()):
        run_cells = () if folder is None else (*progress_of(folder), folder.name)
        table.add_row(
            job.number, job.state, job.reason.replace("None", ""), job.elapsed, job.nodes, *run_cells
        )
    terminal().print(table)


def _rows(
    batch: BatchJob, jobs: Mapping[str, slurm.SlurmJob]
) -> Iterator[tuple[slurm.SlurmJob, Path | None]]:
    """Yield the job or each of its tasks, with the folder of its results if it has one."""
    runs = batch.runs()
    if isinstance(batch, Submission):
        for number, folder in (runs or {batch.number: batch.folder}).items():  # The doctor has no runs.
            yield _current_job(batch, number, folder, jobs), folder
        return
    listed = {job.number for job in jobs.values() if batch.number in (job.number, job.submitted_as)}
    # Sorting by length first puts task 12_9 before 12_10.
    for number in sorted(listed | runs.keys(), key=lambda task: (len(task), task)) or [batch.number]:
        yield jobs.get(number) or _forgotten(number), runs.get(number)


def _forgotten(number: str) -> slurm.SlurmJob:
    """Return a placeholder for a job that Slurm no longer lists."""
    return slurm.SlurmJob(number, state="ended", reason="", elapsed="", nodes="", script=Path())


def is_training(runs: Mapping[str, Path], job: slurm.SlurmJob) -> bool:
    """Return whether a running job has written to its run, among `runs` by id, since it last started.

    Until then, the job has nothing to save, and its ranks may not handle a request to stop.
    """
    if job.number not in runs or not (run := RunDir(runs[job.number])).holds_run():
        return False
    elapsed = slurm.parse_time_limit(job.elapsed)
    if elapsed is None:  # squeue says INVALID if the clocks disagree.
        return True
    if elapsed == math.inf:  # That is what 0:00 means as a limit.
        return False
    written = [file.stat().st_mtime for file in (run.config, run.metrics) if file.exists()]
    # Slurm counts whole seconds.
    return elapsed > _LONGEST_START or max(written, default=0) >= time.time() - elapsed - 1


def progress_of(folder: Path) -> tuple[str, str]:
    """Return a run's rounds, as "3 of 8", and its latest score. Each is "" if the folder has none."""
    run = RunDir(folder)
    settings = next(filter(Path.exists, (folder / SETTINGS, run.config)), None)
    if settings is None:
        return "", ""
    latest = _latest_metrics(run.metrics)
    rounds = read_yaml(settings)["rounds"]
    scores = (f"{key} {latest[key]:.3f}" for key in ("accuracy", "loss") if latest.get(key) is not None)
    return f"{latest.get('round', 0)} of {rounds}", next(scores, "")


def _current_job(
    submission: Submission, number: str, folder: Path, jobs: Mapping[str, slurm.SlurmJob]
) -> slurm.SlurmJob:
    """Return the job with this id or, if another job now writes to its run's folder, that job."""
    job = jobs.get(number) or _forgotten(number)
    selected = replace(submission, job=number, task=job.task)
    if (writers := selected.writers(jobs)) and job not in writers:
        return writers[0]
    # Slurm forgets a task of an array as soon as that is cancelled before its start.
    if number in jobs or replace(selected, task=None).outputs() or RunDir(folder).holds_run():
        return job
    return replace(job, state="CANCELLED")


def _latest_metrics(metrics: Path) -> dict[str, Any]:
    """Return the latest value of every key in a metrics file."""
    newest: dict[str, Any] = {}
    if metrics.exists():
        for record in JsonlFile(metrics):
            newest |= record
    return newest
