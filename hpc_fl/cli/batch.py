"""Commands for Slurm jobs: ``submit``, ``status``, ``logs`` and ``cancel``."""

from __future__ import annotations

import shlex
from collections.abc import Container
from contextlib import nullcontext
from functools import partial
from itertools import islice, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from hpc_fl.cli.app import app, is_script, newest_run
from hpc_fl.cli.help import examples
from hpc_fl.cli.layout import reject
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from hpc_fl.cli.submitted import Submitted
    from hpc_fl.cluster.slurm.allocation import AllocationRequest, Options
    from hpc_fl.cluster.slurm.defaults import ClusterDefaults
    from hpc_fl.cluster.slurm.submission import BatchJob

WORDS = "A YAML configuration file and settings that override it, or a script that calls hpc_fl.train."
TIME = "Time limit: 30 (minutes), 8:00:00 or 2-12:00:00. A run that needs longer resumes by itself."
ARRAY = "Sweep with one run per combination: 'seed=0..4 exchange.codec=fourbit,onebit %8' (8 at a time)."
RANKS = "Ranks per node (default: 1)."
CORES = "Cores per rank (default: 1)."
RESUME = "Resume the run or sweep in --run-dir, or the newest run, with its job's other options."
OPTION = "Any other sbatch option, such as mem=64G or exclusive. mem= removes one. Repeatable."
ELASTIC = "Continue on the other nodes, from memory, when a rank or a node is lost."
SPARES = "With --elastic: this many of the job's ranks wait as spares, on its last nodes."
DRY_RUN = "Print the batch script without writing or submitting it."
DOCTOR = "Run hpc-fl doctor --cluster on the nodes instead of training."
SCALING = "Run hpc-fl bench scaling case=sweep with these arguments, on the job's nodes."
FOLLOW = "Wait for the job, print its output until it ends, and exit with its exit code."
RUNS = Path("runs")
OF_ONE_START = ("hold", "begin", "deadline", "dependency")
"""Options that say when one job starts, and would hold up or reject the job that resumes it."""

Target = Annotated[
    str | None,
    typer.Argument(metavar="[JOB or RUN]", help="A job id or a run's folder (default: the newest)."),
]


class WithScriptArguments(TyperCommand):
    """A command that leaves the words after a script to the script, as sbatch and torchrun do."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        takes_value: dict[str, bool] = {}
        for option in self.get_params(ctx):
            if hasattr(option, "is_flag"):
                takes_value |= dict.fromkeys(option.opts, not option.is_flag)
        own: list[str] = []
        words = iter(args)
        for word in words:
            if word == "--":
                break
            if not word.startswith("-") and is_script(word):
                arguments = list(takewhile(lambda argument: argument != "--", words))
                _require_none_of(takes_value, word, arguments)
                return super().parse_args(ctx, [*own, "--", word, *arguments, *words])
            own.append(word)
            if takes_value.get(word):
                own += islice(words, 1)
        return super().parse_args(ctx, args)


def _require_none_of(options: Container[str], script: str, arguments: list[str]) -> None:
    """Raise ConfigError if a script's argument could be meant as one of these options."""
    for argument in arguments:
        # A value may be attached, as in --nodes=8 and -N8.
        name = argument.partition("=")[0] if argument.startswith("--") else argument[:2]
        if name in options:
            raise ConfigError(
                f"{name}: is an option of submit, but the words after {script} belong to the script; put it "
                "before the script for submit, or after -- for the script"
            )


@app.command(
    cls=WithScriptArguments,
    epilog=examples(
        "submit my.yaml -N 2 --ntasks-per-node 4 -t 2:00:00",
        "submit my.yaml --array 'seed=0..4'",
        "submit --run-dir runs/my-run --resume rounds=100",
        "submit -N 2 train.py --lr 0.1",
        "submit --scaling my.yaml -N 8 --ntasks-per-node 4",
        "submit my.yaml -N 5 --elastic --spares 1",
        "submit --doctor -N 2 --ntasks-per-node 4 --gpus-per-node 4",
    ),
)
def submit(
    settings: Annotated[
        list[str] | None,
        typer.Argument(metavar="[CONFIG.yaml] [key.sub=value ...] or SCRIPT.py [ARGUMENT ...]", help=WORDS),
    ] = None,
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
    spares: Annotated[int | None, typer.Option(min=0, help=SPARES)] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help=DRY_RUN)] = False,
    doctor: Annotated[bool, typer.Option("--doctor", help=DOCTOR)] = False,
    scaling: Annotated[bool, typer.Option("--scaling", help=SCALING)] = False,
) -> None:
    """Submit a run, a sweep or your script as a Slurm job.

    Writes the batch script into the run's folder, checks it and submits it. Put the defaults for all your
    jobs (partition, account, modules, launcher) in ~/.config/hpc_fl/slurm.yaml.

    A script gets the words after it. Those that are also options of submit must follow --.
    """
    from hpc_fl.cli import submitted
    from hpc_fl.cluster.slurm.allocation import resolve_request
    from hpc_fl.cluster.slurm.defaults import read_cluster_defaults
    from hpc_fl.cluster.slurm.submission import noting_rejection

    words = settings or []
    has_script = any(map(is_script, words))
    sbatch_options = {
        "nodes": nodes, "ntasks-per-node": ntasks_per_node, "cpus-per-task": cpus_per_task,
        "gpus-per-node": gpus_per_node, "time": time, "partition": partition,
    }  # fmt: skip
    training_options: dict[str, object] = {"--array": array, "--elastic": elastic, "--spares": spares or None}
    with nullcontext() if dry_run else noting_rejection(RUNS):
        if doctor:
            others = {"--resume": resume, "--scaling": scaling, **dict.fromkeys(words, True)}
            reject(training_options | others, "--doctor trains nothing; remove this")
        if resume and run_dir is None:
            if has_script or scaling or array is not None:
                raise ConfigError("--resume: give the job's folder with --run-dir")
            run_dir = newest_run(words)
        earlier = submitted.continued_job(run_dir, resume=resume)

        # ``request`` holds the resources to ask Slurm for, and ``site`` the defaults of this cluster.
        given = [*map(_option, option or []), *sbatch_options.items()]
        kept = {
            key: value for key, value in earlier.options.items() if value is False or key not in OF_ONE_START
        }
        request, site = resolve_request(read_cluster_defaults(), given, kept)
        if earlier.options:
            _check_continuation(earlier.options, {key for key, value in given if value is not None}, site)
        is_script_job = not doctor and (has_script or earlier.work.kind == "script")
        if site.sbatch.get("array") and not is_script_job:
            raise ConfigError(
                "--sbatch array: is only for a script; for a sweep, write --array 'seed=0..4' instead"
            )

        job: Submitted | None
        if doctor:
            job = submitted.doctor_job(run_dir)
        elif is_script_job:
            reject(training_options | {"--scaling": scaling}, "needs a configuration; remove it for a script")
            job = submitted.script_job(words, run_dir, earlier.work, site, resume=resume)
        elif scaling or earlier.work.kind == "scaling":
            reject(training_options, "the scaling sweep chooses its runs itself; remove this")
            job = submitted.scaling_job(words, run_dir, earlier.work, site, resume=resume)
        else:
            job = submitted.training_job(
                words,
                array,
                run_dir,
                earlier.work,
                resume=resume,
                elastic=elastic,
                spares=spares,
                ranks=request.ranks,
            )

        if job is None:
            typer.echo("no run is missing, so no job is submitted")
        else:
            _submit(job, request, site, run_dir, dry_run=dry_run)


def _submit(
    job: Submitted, request: AllocationRequest, site: ClusterDefaults, run_dir: Path | None, *, dry_run: bool
) -> None:
    """Check that the job fits the request, and submit it or print its script."""
    from hpc_fl.cli.sweep import warn_of_idle_codecs
    from hpc_fl.cluster.slurm import submit as batch
    from hpc_fl.cluster.slurm.idle_gpus import idle_gpu_warning
    from hpc_fl.cluster.slurm.submission import remember

    work = job.work
    batch.check_configs(job.configs, request, site, work.spares)
    if work.tasks and request.ranks == 1:
        warn_of_idle_codecs(job.configs, "--ntasks-per-node 2")
    submission, script = batch.prepare(request, site, job.named, run_dir, work, dry_run=dry_run)
    warnings = (idle_gpu_warning(config, request, site, work.spares) for config in job.configs)
    for warning in dict.fromkeys(filter(None, warnings)):
        typer.echo(f"hpc-fl submit: warning: {warning}", err=True)

    if dry_run:
        typer.echo(script, nl=False)
        batch.warn_if_unschedulable(script)
        return
    description = f"{len(work.tasks)} runs, each with {request}" if work.tasks else f"{request}"
    # A script's arguments may be secrets.
    job_id = batch.submit_job(submission, script, job.settings, job.indices, private=work.kind == "script")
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


def _check_continuation(stored: Options, given: Container[str], site: ClusterDefaults) -> None:
    """Name what a job does not take from the ``stored`` one, and require that its working folder exists."""
    from hpc_fl.cluster.slurm.script import working_folder

    notices = [
        f"--sbatch {key} applied only to the earlier job's start"
        for key in OF_ONE_START
        if stored.get(key) and key not in site.sbatch
    ]
    for key, value in site.sbatch.items():
        if value is not False and key not in stored and key not in given:
            notices.append(f"slurm.yaml adds {key}, which the earlier job lacked; --sbatch {key}= removes it")

    workdir = working_folder(site)
    if "chdir" not in given:
        if not workdir.is_dir():  # Slurm would start the job in /tmp.
            raise ConfigError(f"the job's working folder {workdir} is gone; give one with --sbatch chdir=DIR")
        if not stored.get("chdir") or not workdir.samefile("."):
            notices.append(f"the job's working folder is {workdir}; --sbatch chdir=DIR changes it")
        if not stored.get("chdir"):
            notices.append("the earlier job recorded no working folder, so check that this is the same one")
    for notice in notices:
        typer.echo(f"hpc-fl submit: {notice}", err=True)


def _option(text: str) -> tuple[str, str | bool]:
    """Parse a value of ``--sbatch``. "mem=64G" has the value "64G", "exclusive" True, and "mem=" False."""
    from hpc_fl.cluster.slurm.option_names import full_name

    key, sign, value = text.partition("=")
    return full_name(key), (value or False) if sign else True


def _short(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def _find(target: str | None) -> list[BatchJob]:
    """Return the job that ``target`` names. A sweep's folder may have several, with the newest last."""
    from hpc_fl.cluster.slurm.submission import find, jobs_of

    return jobs_of(find(target, RUNS), target)


@app.command(epilog=examples("status 12345"))
def status(target: Target = None) -> None:
    """Show a job's Slurm state, round and latest metrics.

    For a sweep, shows each of its runs. Jobs that you submitted with sbatch are found too.
    """
    from hpc_fl.cluster.slurm.status import print_progress

    print_progress(*_find(target))


@app.command(epilog=examples("logs 12345 --follow"))
def logs(
    target: Target = None,
    follow: Annotated[bool, typer.Option("-f", "--follow", help=FOLLOW)] = False,
    lines: Annotated[int, typer.Option("-n", "--lines", min=1, help="Lines to show of each task.")] = 40,
) -> None:
    """Show the last lines of a job's output."""
    from hpc_fl.cluster.slurm.commands import active_tasks
    from hpc_fl.cluster.slurm.logs import follow_output, print_output
    from hpc_fl.cluster.slurm.submission import require_last_submitted

    jobs = _find(target)
    if follow and target is None:
        require_last_submitted(jobs[-1], RUNS)
    if follow:
        # An earlier job of a sweep counts only while it is active.
        awaited = [*(job for job in jobs[:-1] if active_tasks(job.number)), jobs[-1]]
        codes = [follow_output(job, lines) for job in awaited]
        raise typer.Exit(next(filter(None, codes), 0))
    print_output(jobs, lines)


@app.command(epilog=examples("cancel 12345"))
def cancel(
    target: Annotated[str, typer.Argument(metavar="JOB or RUN", help="A job id or a run's folder.")],
    now: Annotated[
        bool, typer.Option("--now", help="Cancel immediately and lose the current round.")
    ] = False,
) -> None:
    """Cancel a job, with a checkpoint after the current round.

    A job that has not begun to train, or whose script does not call hpc_fl.train, is cancelled immediately. A
    cancelled job is not requeued.
    """
    from hpc_fl.cluster.slurm.commands import active_tasks

    jobs = _find(target)
    for job in [job for job in jobs if active_tasks(job.number)] or jobs[-1:]:
        _cancel(job, now=now)


def _cancel(job: BatchJob, *, now: bool) -> None:
    from hpc_fl.cluster.slurm.commands import cancel_job
    from hpc_fl.cluster.slurm.script import SETTINGS
    from hpc_fl.cluster.slurm.status import is_training
    from hpc_fl.cluster.slurm.submission import Submission
    from hpc_fl.engine.rundir import RunDir

    runs = job.runs()
    finishes_round = cancel_job(job.number, now=now, trains=partial(is_training, runs))
    typer.echo(f"job {job.number} {'stops after its round' if finishes_round else 'is cancelled'}")

    # A job of hpc-fl submit has a known script. Of the user's own sbatch job, only the runs are known.
    if isinstance(job, Submission) and job.tasks_of(job.job):  # A later job may replace the sweep's script.
        name = job.tasks_of(job.job).get(job.task or "", "")
        words = ["--run-dir", str(_short(job.folder / name)), "--resume"]
        if name == job.task and not (job.folder / name / SETTINGS).exists():  # a task of a script's array
            words = ["--run-dir", str(_short(job.folder)), "--resume", "--sbatch", f"array={name}"]
        typer.echo(f"to resume later: hpc-fl submit {shlex.join(words)}")
        return
    if isinstance(job, Submission):
        typer.echo(f"to resume later: sbatch {shlex.quote(str(_short(job.script)))}")
        return
    for number, folder in runs.items():
        if RunDir(folder).holds_run():
            # Slurm numbers the tasks of an array as JOB_TASK.
            task = f"--array={number.partition('_')[2]} " if "_" in number else ""
            typer.echo(f"to resume later: sbatch {task}... --run-dir {shlex.quote(str(_short(folder)))}")
