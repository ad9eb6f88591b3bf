"""The ``train`` command, which trains in this process, launches ranks, or joins a running job."""

from __future__ import annotations

import os
import shlex
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpc_fl.cli.app import (
    PolicyFile,
    Settings,
    app,
    lasting_imports,
    load,
    newest_run,
    split_settings,
    with_elastic,
)
from hpc_fl.cli.help import examples
from hpc_fl.cli.layout import Backend, ElasticBackend, Exports, Hostfile, Hosts, Layout, Spare, Spares, reject
from hpc_fl.comm.launch.liveness import REPORT_FILE
from hpc_fl.comm.launch.python import module_command
from hpc_fl.comm.launch.variables import export, portable_variables
from hpc_fl.comm.membership_protocol import TICKET_VARIABLE, Ticket
from hpc_fl.errors import EXIT_CONFIG, EXIT_OK, EXIT_RESUME, ConfigError

if TYPE_CHECKING:
    from hpc_fl.config import Config

RANKS = "Start this many ranks. Omit it under mpirun, srun or torchrun, or to train in one process."
RUN_DIR = "The run's folder (default: runs/NAME-DATE-TIME)."
RESUME = (
    "Resume from the newest checkpoint in --run-dir, or of the last trained run with the configured name. "
    "In a sweep's folder, resume all its runs."
)
DRY_RUN = "Print the resolved configuration and the launch command, and exit."
ELASTIC = "Continue with the others when a rank or a host is lost. The same as elastic.enabled=true."
JOIN = "Join a running elastic job as one more worker. Give its folder, or a copy of its elastic.json."
ARRAY = "Sweep with one run per combination: 'seed=0..4 exchange.codec=fourbit,onebit %2' (2 at a time)."
NO_ULFM = "With -n: disable ULFM fault tolerance, so that mpirun kills all ranks when one dies."


@app.command(
    epilog=examples(
        "train",
        "train -n 4 rounds=50 exchange.codec=fourbit",
        "train --resume --run-dir runs/my-run",
        "train my.yaml --elastic -H h1:1,h2:1,h3:1,h4:1 --spares 1",
        "train my.yaml --array 'seed=0..4 strategy=fedavg,scaffold %2'",
        "train --join runs/my-run",
    )
)
def train(
    settings: Settings = None,
    ranks: Annotated[int | None, typer.Option("-n", "--ranks", min=1, help=RANKS)] = None,
    hosts: Hosts = None,
    hostfile: Hostfile = None,
    run_dir: Annotated[Path | None, typer.Option(help=RUN_DIR)] = None,
    resume: Annotated[bool, typer.Option("--resume", help=RESUME)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=ELASTIC)] = False,
    spares: Spares = 0,
    backend: ElasticBackend = Backend.AUTO,
    join: Annotated[Path | None, typer.Option(help=JOIN)] = None,
    spare: Spare = False,
    no_ulfm: Annotated[bool, typer.Option("--no-ulfm", help=NO_ULFM)] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help=DRY_RUN)] = False,
    policy: PolicyFile = None,
    array: Annotated[str | None, typer.Option("--array", help=ARRAY)] = None,
    exports: Exports = None,
) -> None:
    """Train a model, on one or several ranks.

    Without a configuration, trains the built-in example: 10 parties on scikit-learn's digits.

    hpc-fl config prints the keys with their values. docs/reference/configuration.md lists and explains all.

    Exit codes: 0 done, 1 failed, 2 invalid input (nothing was started), 75 stopped after a checkpoint, by a
    signal or for lack of workers (run again with --resume), 128 + N ended by signal N.
    """
    layout = Layout(ranks, hosts, hostfile, spares, backend, export(exports or ()))
    words = settings or []

    if join is not None:
        others = {**layout.options, "--resume": resume, "--no-ulfm": no_ulfm, "--array": array}
        reject(others, "--join adds one worker to a running job; remove this option")
        config = _joiner_config(words, join, has_policy=policy is not None)
        request = _Request(
            config, words, run_dir, resume=False, policy=policy, dry_run=dry_run, join=join, spare=spare
        )
        raise typer.Exit(_train_here(request))
    reject({"--spare": spare}, "needs --join; to start a job with spares, use --spares")

    if array is not None or (resume and _holds_sweep(run_dir)):
        reject({"--policy": policy, "--no-ulfm": no_ulfm}, "cannot be combined with a sweep; remove it")
        words = with_elastic(words) if elastic else words
        raise typer.Exit(_sweep(array, words, layout, run_dir, resume=resume, dry_run=dry_run))

    # Without a folder or a configuration file (a word without "="), --resume means the newest run.
    if resume and run_dir is None and all("=" in word for word in words):
        run_dir = newest_run(words)
    config = load(with_elastic(words) if elastic else words, run_dir if resume else None)
    # ``layout.words()`` is empty if no option asks this process to start ranks.
    if no_ulfm and (not layout.words() or config.elastic.enabled):
        raise ConfigError("--no-ulfm: needs -n and cannot be combined with --elastic; remove it")
    request = _Request(config, words, run_dir, resume, policy, dry_run)
    raise typer.Exit(_start(request, layout, no_ulfm=no_ulfm))


@dataclass(frozen=True)
class _Request:
    """The configuration of ``train``, and the arguments that do not say where its ranks start."""

    config: Config
    settings: list[str]
    run_dir: Path | None
    resume: bool
    policy: Path | None
    dry_run: bool
    join: Path | None = None
    spare: bool = False

    def program(self) -> list[str]:
        """Return the command of one rank."""
        options = [] if self.run_dir is None else ["--run-dir", str(self.run_dir)]
        if self.resume:
            options += ["--resume"]
        if self.join is not None:
            options += ["--join", str(self.join)]
        if self.spare:
            options += ["--spare"]
        return [*module_command(), "train", *self.settings, *options, *self.lasting_options()]

    def lasting_options(self) -> list[str]:
        """Return the options that a resume must repeat, because the run folder does not restore them."""
        elastic = ["--elastic"] if self.config.elastic.enabled else []
        return elastic if self.policy is None else [*elastic, "--policy", str(self.policy)]

    def show(self, command: str) -> int:
        """Print the configuration and the launch command, for ``--dry-run``."""
        from hpc_fl.config import dump_config

        typer.echo(f"{dump_config(self.config)}\n{command}")
        return EXIT_OK


def _holds_sweep(folder: Path | None) -> bool:
    from hpc_fl.cluster.slurm.sweep_folder import is_sweep

    return folder is not None and is_sweep(folder)


def _sweep(
    array: str | None,
    settings: list[str],
    layout: Layout,
    folder: Path | None,
    *,
    resume: bool,
    dry_run: bool,
) -> int:
    """Train the missing runs of ``array``, or else all runs in ``folder``, and return the exit code."""
    from hpc_fl.cli.sweep import load_runs, require_used_codecs, run_sweep, stored_ranks, warn_of_idle_codecs
    from hpc_fl.cluster.slurm.sweep import read_sweep
    from hpc_fl.comm.launchers import started_by

    if (launcher := started_by()) is not None:
        subject = f"--run-dir: {folder} holds a sweep, but" if array is None else "--array:"
        raise ConfigError(
            f"{subject} {launcher} started this process; start hpc-fl alone, with -n for the ranks"
        )
    sweep = None if array is None else read_sweep(array)
    runs = load_runs(sweep, settings, folder, resume=resume)
    # What a codec compresses depends on the ranks, so a sweep keeps their number.
    if folder and not layout.words() and (ranks := stored_ranks(runs, folder)) > 1:
        layout = replace(layout, ranks=ranks)
    require_used_codecs(runs, folder, layout.ranks or 1)
    if layout.ranks == 1 or not layout.words():
        warn_of_idle_codecs([run.config for run in runs if run.is_missing], "-n 2")
    if dry_run:
        typer.echo("\n".join(run.name for run in runs if run.is_missing))
        return EXIT_OK
    at_once = sweep.at_once if sweep else None
    return run_sweep(runs, folder, layout.words(), at_once or 1, layout.ranks or 1)


def _joiner_config(settings: list[str], run: Path, *, has_policy: bool) -> Config:
    """Load the given configuration file, or else the run's configuration from its ticket, with overrides."""
    from hpc_fl.config.load import apply_overrides, unpack_sections

    ticket = Ticket.read(run)
    path, overrides = split_settings(with_elastic(settings))
    if path is not None:
        return load(with_elastic(settings))
    if ticket.config is None:
        raise ConfigError(
            f"--join: {run} holds no configuration; give one, or use hpc-fl run --join for a script"
        )
    return apply_overrides(unpack_sections(ticket.settings(has_policy=has_policy)), overrides)


def _start(request: _Request, layout: Layout, *, no_ulfm: bool) -> int:
    """Check the request, and run it in this process, under mpirun or on the store backend."""
    from hpc_fl.comm import runtime
    from hpc_fl.comm.launch.hosts import slurm_nodes
    from hpc_fl.comm.launchers import started_by
    from hpc_fl.config.compatibility.elastic import require_no_elastic_settings
    from hpc_fl.config.compatibility.transport import require_torch_support
    from hpc_fl.sites.policy import load_policy

    config = request.config
    if not config.elastic.enabled:
        reject(layout.elastic_options, "needs --elastic; add that, or remove this option")
        require_no_elastic_settings(config)
    if runtime.choose_transport(config.comm.transport) == "torch":
        require_torch_support(config)
    if request.policy is not None:
        load_policy(request.policy)

    # Name what started this process, if anything did. A worker of the store backend has a ticket.
    launcher = "hpc-fl" if Ticket.from_environment() is not None else started_by()
    if launcher is not None and not request.dry_run:
        problem = f"{launcher} started this process already; leave this out, or start hpc-fl alone"
        reject(layout.options, problem)

    # Inside a Slurm job, an elastic run starts workers on the job's nodes even without -n.
    fills_allocation = config.elastic.enabled and launcher is None and slurm_nodes() > 0
    if not layout.words() and not fills_allocation:
        return _train_here(request)
    if not config.elastic.enabled:
        return _under_mpirun(request, layout, no_ulfm=no_ulfm)
    _require_free_folder(request)
    return _start_elastic(request, layout)


def _require_free_folder(request: _Request) -> None:
    """Raise ConfigError before any worker starts if ``--run-dir`` cannot be used for this run."""
    from hpc_fl.engine.rundir import choose_folder

    if request.run_dir is not None:
        choose_folder(request.config, request.run_dir, request.resume, None)


def _start_elastic(request: _Request, layout: Layout) -> int:
    """Run an elastic job with MPI's fault tolerance (ULFM) if that suffices, or on the store backend."""
    from hpc_fl.config.compatibility.elastic import require_recoverable

    config = request.config
    # Only the store backend has these two time limits, so setting one rules out ULFM.
    changed = config.elastic.model_dump(exclude_defaults=True, include={"silence", "round_timeout"})
    needs_store = {"comm.transport=torch": config.comm.transport == "torch"}
    chosen = layout.resolve(needs_store | {f"elastic.{key}": True for key in changed})
    require_recoverable(config, ulfm=chosen.backend is Backend.ULFM)
    chosen.require_ranks("elastic.min_ranks", config.elastic.min_ranks)
    if chosen.backend is Backend.ULFM:
        return _under_mpirun(request, Layout(chosen.ranks), no_ulfm=False)
    return _over_store(request, layout)


def _over_store(request: _Request, layout: Layout) -> int:
    """Run an elastic job under a coordinator in this process, and return its exit code."""
    from hpc_fl.cli.coordinate import StoreJob, run_job
    from hpc_fl.engine.rundir import resume_command, started_since

    config = request.config
    places = layout.places()
    ranks = len(places) - layout.spares
    rules = config.elastic.rules()
    interface = config.comm.interface
    job = StoreJob(request.program(), places, ranks, rules, interface, variables=layout.variables())
    if request.dry_run:
        return request.show(job.describe())

    began = time.time()
    words = [*layout.words(), *request.lasting_options()]
    code = run_job(job)
    if code not in (EXIT_OK, EXIT_CONFIG) and (folder := started_since(config, request.run_dir, began)):
        typer.echo(f"hpc-fl: to resume: {resume_command(folder, words)}", err=True)
    return code


def _under_mpirun(request: _Request, layout: Layout, *, no_ulfm: bool) -> int:
    """Start the ranks with mpirun and return its exit code. After a stop or a failure, say how to resume."""
    from hpc_fl.comm import runtime
    from hpc_fl.comm.launch import mpirun
    from hpc_fl.engine.rundir import resume_command, resume_hint, started_since

    config = request.config
    elastic = request.config.elastic.enabled
    options = layout.mpirun_hosts()
    # cohort.first counts arrivals in an MPI window, which Open MPI warns may hang after a rank dies.
    supports_ulfm = config.comm.transport in runtime.FAULT_TOLERANT_TRANSPORTS and config.cohort.first is None
    ulfm: bool | None
    if elastic:
        ulfm = True
    elif supports_ulfm and not no_ulfm and not options:  # No hosts are named, so this is one machine.
        ulfm = None  # Use ULFM if it is available and costs no support for CUDA.
    else:
        ulfm = False
    if options or layout.exports:
        options += mpirun.remote_options(portable_variables() | layout.variables())
    if request.dry_run:
        command = mpirun.mpirun_command(layout.ranks, request.program(), ulfm=ulfm, options=options)
        return request.show(shlex.join(command))

    runtime.check_installed(config.comm.transport)
    if config.telemetry.progress:  # The ranks print nothing for seconds, while they import torch.
        typer.echo(f"starting {layout.ranks or 'the'} rank{'' if layout.ranks == 1 else 's'}")
    began = time.time()
    words = [*layout.words(), *request.lasting_options()]
    code = mpirun.launch(layout.ranks, request.program(), ulfm=ulfm, options=options, survives=elastic)
    if code == EXIT_RESUME and (folder := started_since(config, request.run_dir, began)):
        typer.echo(f"hpc-fl: to resume: {resume_command(folder, words)}", err=True)
    elif code not in (EXIT_OK, EXIT_CONFIG):
        typer.echo(resume_hint(config, request.run_dir, words, began), err=True, nl=False)
    return code


def _train_here(request: _Request) -> int:
    if request.dry_run:
        return request.show(shlex.join(request.program()))
    if request.join is not None:
        from hpc_fl.cli.coordinate import quiet_torch

        quiet_torch()
    with lasting_imports():
        from hpc_fl.engine.rundir import RunDir, resume_command
        from hpc_fl.engine.session import train as run
        from hpc_fl.engine.session.stopped import UnfinishedRun

    try:
        result = run(
            request.config,
            run_dir=request.run_dir,
            resume=request.resume,
            elastic=request.config.elastic.enabled,
            policy=request.policy,
            join=request.join,
            spare=request.spare,
        )
    except UnfinishedRun as stop:
        result = stop.result

    # If hpc-fl launched this rank, one of these variables is set, and that launcher says how to resume.
    launcher_advises = request.join is not None or REPORT_FILE in os.environ or TICKET_VARIABLE in os.environ
    if result.outcome.stopped and result.rank == 0 and result.run_dir is not None and not launcher_advises:
        command = resume_command(RunDir(result.run_dir), request.lasting_options())
        typer.echo(f"hpc-fl: to resume: {command}", err=True)
    return EXIT_RESUME if result.outcome.stopped else EXIT_OK
