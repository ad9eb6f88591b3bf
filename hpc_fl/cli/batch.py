"""Commands for Slurm jobs: ``submit``, ``status``, ``logs`` and ``cancel``."""

from __future__ import annotations

import shlex
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from time import strftime
from typing import TYPE_CHECKING, Annotated

import typer

from hpc_fl.cli.app import Settings, app, load, newest_run, warn_of_settings, with_elastic
from hpc_fl.cli.help import examples
from hpc_fl.cli.layout import reject
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from hpc_fl.cluster.slurm.submission import BatchJob
    from hpc_fl.cluster.slurm.sweep import Sweep
    from hpc_fl.config import Config

TIME = "Time limit: 30 (minutes), 8:00:00 or 2-12:00:00. A run that needs longer resumes by itself."
ARRAY = "Sweep with one run per combination: 'seed=0..4 exchange.codec=fourbit,onebit %8' (8 at a time)."
RANKS = "Ranks per node (default: 1)."
CORES = "Cores per rank (default: 1)."
RESUME = "Resume the run in --run-dir, or the newest run with the configured name."
OPTION = "Any other sbatch option, such as mem=64G or exclusive. Repeatable."
ELASTIC = "Continue on the other nodes, from memory, when a rank or a node is lost."
SPARES = "With --elastic: this many of the job's ranks wait as spares, on its last nodes."
DRY_RUN = "Print the batch script without writing or submitting it."
DOCTOR = "Run hpc-fl doctor --cluster on the nodes instead of training."
FOLLOW = "Wait for the job, print its output until it ends, and exit with its exit code."
RUNS = Path("runs")

Target = Annotated[
    str | None,
    typer.Argument(metavar="[JOB or RUN]", help="A job id or a run's folder (default: the newest)."),
]


@app.command(
    epilog=examples(
        "submit my.yaml -N 2 --ntasks-per-node 4 -t 2:00:00",
        "submit my.yaml --array 'seed=0..4'",
        "submit my.yaml -N 5 --elastic --spares 1",
        "submit --doctor -N 2 --ntasks-per-node 4 --gpus-per-node 4",
    )
)
def submit(
    settings: Settings = None,
    nodes: Annotated[
        int | None, typer.Option("-N", "--nodes", min=1, help="Number of nodes (default: 1).")
    ] = None,
    ntasks_per_node: Annotated[int | None, typer.Option(min=1, help=RANKS)] = None,
    cpus_per_task: Annotated[int | None, typer.Option("-c", "--cpus-per-task", min=1, help=CORES)] = None,
    gpus_per_node: Annotated[str | None, typer.Option(help="GPUs per node, as 4 or a100:4.")] = None,
    time: Annotated[str | None, typer.Option("-t", "--time", help=TIME)] = None,
    partition: Annotated[str | None, typer.Option("-p", "--partition", help="The Slurm partition.")] = None,
    option: Annotated[list[str] | None, typer.Option("--sbatch", help=OPTION)] = None,
    array: Annotated[str | None, typer.Option("--array", help=ARRAY)] = None,
    run_dir: Annotated[
        Path | None, typer.Option(help="The run's folder (default: runs/NAME-DATE-TIME).")
    ] = None,
    resume: Annotated[bool, typer.Option("--resume", help=RESUME)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=ELASTIC)] = False,
    spares: Annotated[int, typer.Option(min=0, show_default=False, help=SPARES)] = 0,
    dry_run: Annotated[bool, typer.Option("--dry-run", help=DRY_RUN)] = False,
    doctor: Annotated[bool, typer.Option("--doctor", help=DOCTOR)] = False,
) -> None:
    """Submit a training run or a sweep as a Slurm job.

    Writes the batch script into the run's folder, checks it and submits it. Put the defaults for all your
    jobs (partition, account, modules, launcher) in ~/.config/hpc_fl/slurm.yaml.
    """
    from hpc_fl.cli.sweep import warn_of_idle_codecs
    from hpc_fl.cluster.slurm import submit as batch
    from hpc_fl.cluster.slurm.allocation import resolve_request
    from hpc_fl.cluster.slurm.defaults import read_cluster_defaults
    from hpc_fl.cluster.slurm.idle_gpus import idle_gpu_warning
    from hpc_fl.cluster.slurm.submission import noting_rejection, remember
    from hpc_fl.cluster.slurm.sweep import SINGLE_RUN, read_sweep

    sbatch_options = {
        "nodes": nodes, "ntasks-per-node": ntasks_per_node, "cpus-per-task": cpus_per_task,
        "gpus-per-node": gpus_per_node, "time": time, "partition": partition,
    }  # fmt: skip
    with nullcontext() if dry_run else noting_rejection(RUNS):
        # ``request`` holds the resources to ask Slurm for, and ``site`` the defaults of this cluster.
        request, site = resolve_request(
            read_cluster_defaults(), [*map(_option, option or []), *sbatch_options.items()]
        )
        sweep = SINGLE_RUN if array is None else read_sweep(array)

        if doctor:
            training_options: dict[str, object] = {
                "--array": array,
                "--resume": resume,
                "--elastic": elastic,
                "--spares": spares or None,
            }
            training_settings = dict.fromkeys(settings or (), True)
            reject(training_options | training_settings, "--doctor trains nothing; remove this")
            runs: dict[str, Config] = {}
            folder = run_dir or RUNS / strftime("doctor-%Y%m%d-%H%M%S")
            submission, script = batch.prepare_doctor(request, site, folder, dry_run=dry_run)
        else:
            words = settings or []
            # A single run is handled as a sweep of one task.
            if resume and run_dir is None:
                run_dir = newest_run(words)
            if elastic:
                words = with_elastic(words)
            runs = _configurations(sweep, words, run_dir if resume else None)
            if array is not None and request.ranks == 1:
                warn_of_idle_codecs(runs, "--ntasks-per-node 2")
            submission, script = batch.prepare(
                runs, request, site,
                run_dir=run_dir, resume=resume, at_once=sweep.at_once, dry_run=dry_run, spares=spares,
            )  # fmt: skip
            warnings = (idle_gpu_warning(config, request, site, spares) for config in runs.values())
            for warning in dict.fromkeys(filter(None, warnings)):
                typer.echo(f"hpc-fl submit: warning: {warning}", err=True)

        if dry_run:
            typer.echo(script, nl=False)
            batch.warn_if_unschedulable(script)
        else:
            description = f"{request}" if sweep is SINGLE_RUN else f"{len(runs)} runs, each with {request}"
            job_id = batch.submit_job(submission, script, runs)
            remember(submission, RUNS)
            _announce(job_id, description, submission.folder)


NEXT = {
    "status": "show its state and progress",
    "logs": "show its output (-f to follow)",
    "cancel": "stop it after the current round, with a checkpoint",
}


def _announce(number: str, description: str, folder: Path) -> None:
    typer.echo(f"job {number}: {description}, in {_short(folder)}")
    for command, meaning in NEXT.items():
        arguments = f"{command} {number}"
        typer.echo(f"  hpc-fl {arguments:<16} {meaning}")


def _configurations(sweep: Sweep, settings: list[str], resumed: Path | None) -> dict[str, Config]:
    """Return each run's configuration by folder name. ``resumed`` is the folder of the runs to resume."""
    if resumed is not None:
        _check_resumed(resumed, sweep, settings)
    runs = {
        task.name: load([*settings, *task.settings], resumed and resumed / task.name) for task in sweep.tasks
    }
    warn_of_settings(*runs.values())
    return runs


def _check_resumed(folder: Path, sweep: Sweep, settings: list[str]) -> None:
    """Reject --resume if there is no run, or if an unstarted task would get the default configuration."""
    from hpc_fl.engine.rundir import RunDir

    missing = [task.name for task in sweep.tasks if not RunDir(folder / task.name).holds_run()]
    if len(missing) == len(sweep.tasks):
        raise ConfigError(f"--resume: no run in {folder / missing[0]}; give the folder of one with --run-dir")
    # A word without "=" would be a configuration file.
    if missing and all("=" in word for word in settings):
        raise ConfigError(f"--resume: {folder / missing[0]} has not begun; give the configuration file, too")


def _option(text: str) -> tuple[str, str | bool]:
    """Parse a value of ``--sbatch``: "mem=64G" is ("mem", "64G"), and "exclusive" is ("exclusive", True)."""
    key, sign, value = text.partition("=")
    return key.lstrip("-"), value if sign else True


def _short(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def _find(target: str | None) -> BatchJob:
    from hpc_fl.cluster.slurm.submission import find

    return find(target, RUNS)


@app.command(epilog=examples("status 12345"))
def status(target: Target = None) -> None:
    """Show a job's Slurm state, round and latest metrics.

    For a sweep, shows each of its runs. Jobs that you submitted with sbatch are found too.
    """
    from hpc_fl.cluster.slurm.status import print_progress

    print_progress(_find(target))


@app.command(epilog=examples("logs 12345 --follow"))
def logs(
    target: Target = None,
    follow: Annotated[bool, typer.Option("-f", "--follow", help=FOLLOW)] = False,
    lines: Annotated[int, typer.Option("-n", "--lines", min=1, help="Lines to show of each task.")] = 40,
) -> None:
    """Show the last lines of a job's output."""
    from hpc_fl.cluster.slurm.logs import follow_output, print_output
    from hpc_fl.cluster.slurm.submission import require_last_submitted

    job = _find(target)
    if follow and target is None:
        require_last_submitted(job, RUNS)
    if follow:
        raise typer.Exit(follow_output(job, lines))
    print_output(job, lines)


@app.command(epilog=examples("cancel 12345"))
def cancel(
    target: Annotated[str, typer.Argument(metavar="JOB or RUN", help="A job id or a run's folder.")],
    now: Annotated[
        bool, typer.Option("--now", help="Cancel immediately and lose the current round.")
    ] = False,
) -> None:
    """Cancel a job, with a checkpoint after the current round.

    A job that has not begun to train, or runs your own script, is cancelled immediately. A cancelled job is
    not requeued.
    """
    from hpc_fl.cluster.slurm.commands import cancel_job
    from hpc_fl.cluster.slurm.status import is_training
    from hpc_fl.cluster.slurm.submission import Submission
    from hpc_fl.engine.rundir import RunDir

    job = _find(target)
    runs = job.runs()
    finishes_round = cancel_job(job.number, now=now, trains=partial(is_training, runs))
    typer.echo(f"job {job.number} {'stops after its round' if finishes_round else 'is cancelled'}")

    # A job of hpc-fl submit has a known script. Of the user's own sbatch job, only the runs are known.
    if isinstance(job, Submission):
        task = f"--array={job.task} " if job.task else ""
        typer.echo(f"to resume later: sbatch {task}{shlex.quote(str(_short(job.script)))}")
        return
    for number, folder in runs.items():
        if RunDir(folder).holds_run():
            # Slurm numbers the tasks of an array as JOB_TASK.
            task = f"--array={number.partition('_')[2]} " if "_" in number else ""
            typer.echo(f"to resume later: sbatch {task}... --run-dir {shlex.quote(str(_short(folder)))}")
