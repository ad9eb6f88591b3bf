"""The table that ``hpc-fl status`` prints."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.script import SETTINGS
from hpc_fl.cluster.slurm.submission import Submission
from hpc_fl.config.load import read_yaml
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.units import terminal
from hpc_fl.engine.rundir import RunDir


def print_progress(submission: Submission) -> None:
    """Print a table with each run's Slurm state, current round and latest accuracy or loss."""
    from rich.table import Table

    jobs = slurm.jobs()
    table = Table(box=None, pad_edge=False)
    for column in ("job", "state", "why", "runs for", "on", "round", "score", "folder"):
        table.add_column(column, overflow="fold")
    for number, folder in submission.runs().items():
        job = _current_job(submission, number, folder, jobs)
        why = job.reason.replace("None", "")
        table.add_row(job.number, job.state, why, job.elapsed, job.nodes, *progress_of(folder), folder.name)
    if not submission.runs() and (known := jobs.get(submission.number)):  # a job of the doctor
        why = known.reason.replace("None", "")
        table.add_row(
            known.number, known.state, why, known.elapsed, known.nodes, "", "", submission.folder.name
        )
    terminal().print(table)


def progress_of(folder: Path) -> tuple[str, str]:
    """Return a submitted run's rounds, as "3 of 8", and its latest score or ""."""
    last, rounds = _latest_metrics(RunDir(folder).metrics), read_yaml(folder / SETTINGS)["rounds"]
    scores = (f"{key} {last[key]:.3f}" for key in ("accuracy", "loss") if last.get(key) is not None)
    return f"{last.get('round', 0)} of {rounds}", next(scores, "")


def _current_job(
    submission: Submission, number: str, folder: Path, jobs: Mapping[str, slurm.SlurmJob]
) -> slurm.SlurmJob:
    """Return the job with this id or, if another job now writes to its run's folder, that job."""
    job = jobs.get(number) or slurm.SlurmJob(number, "ended", "", "", "", submission.script)
    one = replace(submission, job=number, task=job.task)
    if (writers := one.writers(jobs)) and job not in writers:
        return writers[0]
    # Slurm forgets a task of an array as soon as that is cancelled before its start.
    if number in jobs or replace(one, task=None).outputs() or RunDir(folder).holds_run():
        return job
    return replace(job, state="CANCELLED")


def _latest_metrics(metrics: Path) -> dict[str, Any]:
    """Return the latest value of every key in a metrics file."""
    newest: dict[str, Any] = {}
    for record in JsonlFile(metrics) if metrics.exists() else ():
        newest |= record
    return newest
