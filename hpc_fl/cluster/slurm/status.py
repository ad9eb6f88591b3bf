"""The progress of a job's runs, and the table that ``hpc-fl status`` prints."""

import math
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.script import SETTINGS
from hpc_fl.cluster.slurm.submission import BatchJob, Submission
from hpc_fl.config.load import read_yaml
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.units import terminal
from hpc_fl.engine.report.warned import warnings_of
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import escape_controls, few

_LONGEST_START: Final = 600.0
"""After so many seconds a run counts as training, whatever the clock of its file system says."""


def print_progress(*batches: BatchJob) -> None:
    """Print a table with each run's Slurm state, current round and latest score, and a sweep's warnings."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False)
    for column in ("job", "state", "why", "runs for", "on", "round", "score", "folder"):
        table.add_column(column, overflow="fold")
    jobs = slurm.jobs()
    # A run that several jobs have trained gets the row of the last.
    rows = {folder or job.number: (job, folder) for batch in batches for job, folder in _rows(batch, jobs)}
    for job, folder in rows.values():
        run_cells = () if folder is None else (*progress_of(folder), Text(folder.name))
        table.add_row(
            job.number, job.state, job.reason.replace("None", ""), job.elapsed, job.nodes, *run_cells
        )
    terminal().print(table)
    for line in describe_warnings(folder for job, folder in rows.values() if folder and job.task):
        print(line)


def describe_warnings(runs: Iterable[Path]) -> list[str]:
    """Return a line for each warning of a sweep's runs, with the runs that have given it."""
    warned: dict[str, list[str]] = {}
    for run in runs:
        for text in warnings_of(run):
            warned.setdefault(text, []).append(run.name)
    return [escape_controls(f"warning in {few(names, 10)}: {text}") for text, names in warned.items()]


def _rows(
    batch: BatchJob, jobs: Mapping[str, slurm.SlurmJob]
) -> Iterator[tuple[slurm.SlurmJob, Path | None]]:
    """Yield the job or each of its tasks, with the folder of its results if it has one."""
    runs = batch.runs()
    if isinstance(batch, Submission):
        task_writers = batch.task_writers(jobs)
        for number, folder in runs.items():
            writer = task_writers.get(folder.name) if "_" in number else next(iter(batch.writers(jobs)), None)
            yield _current_job(replace(batch, job=number, task=None), folder, writer, jobs), folder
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
    selected: Submission, folder: Path, writer: slurm.SlurmJob | None, jobs: Mapping[str, slurm.SlurmJob]
) -> slurm.SlurmJob:
    """Return the selected job or, if that has ended and ``writer`` now writes its run's folder, that job."""
    job = jobs.get(selected.number) or _forgotten(selected.number)
    if writer is not None and not (job.number in jobs and job.waits_or_runs):
        return writer
    # Slurm forgets a task of an array as soon as that is cancelled before its start.
    if job.number in jobs or selected.outputs() or RunDir(folder).holds_run():
        return job
    return replace(job, state="CANCELLED")


def _latest_metrics(metrics: Path) -> dict[str, Any]:
    """Return the latest value of every key in a metrics file."""
    newest: dict[str, Any] = {}
    if metrics.exists():
        for record in JsonlFile(metrics):
            newest |= record
    return newest
