"""Commands that start ranks: train, and run for programs of the user's own."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from hpc_fl.cli.app import Settings, app, lasting_imports, load, newest_run
from hpc_fl.errors import EXIT_CONFIG, EXIT_OK, EXIT_RESUME, ConfigError

if TYPE_CHECKING:
    from hpc_fl.config import Config
    from hpc_fl.launch.horovodrun import Given

RANKS = "Start this many ranks with mpirun; without it, join the world that launched this."
RANKS_OF_RUN = "How many; default: as many as the hosts, or the Slurm job, have places for."
RESUME = "Go on from the newest checkpoint in --run-dir, or in the newest run of that name."
DRY_RUN = "Print the resolved configuration and the command; start nothing."
GOES_ON = "When a rank dies, go on from the newest checkpoint with the others (ULFM, one machine)."
NO_ULFM = "With -n: let mpirun kill all ranks when one dies, instead of telling the others (ULFM)."


@app.command()
def train(
    settings: Settings = None,
    ranks: Annotated[int | None, typer.Option("-n", "--ranks", min=1, help=RANKS)] = None,
    run_dir: Annotated[Path | None, typer.Option(help="Default: runs/NAME-DATE-TIME.")] = None,
    resume: Annotated[bool, typer.Option("--resume", help=RESUME)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=GOES_ON)] = False,
    no_ulfm: Annotated[bool, typer.Option("--no-ulfm", help=NO_ULFM)] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help=DRY_RUN)] = False,
) -> None:
    """Train. Without a configuration: 10 parties on scikit-learn's digits.

    Exit codes: 0 done, 1 failed, 2 bad input (nothing was started), 75 stopped by a signal after a checkpoint
    (run again with --resume).
    """
    from hpc_fl.comm import runtime

    if no_ulfm and (ranks is None or elastic):
        raise ConfigError("--no-ulfm: this goes with -n, and not with --elastic; leave it out")
    if resume and run_dir is None and all("=" in word for word in settings or []):
        run_dir = newest_run(settings or [])
    config = load(settings, run_dir if resume else None)
    # Ranks count who came first in a window of Open MPI's, which warns that it may hang after a death.
    can = config.comm.transport in runtime.HEARS_OF_DEATHS and config.cohort.first is None
    ulfm = elastic or (None if can and not no_ulfm else False)
    options = [] if run_dir is None else ["--run-dir", str(run_dir)]
    options += ["--resume"] if resume else []
    options += ["--elastic"] if elastic else []
    program = [sys.executable, "-m", "hpc_fl", "train", *(settings or []), *options]
    if dry_run:
        _print_command(config, program, ranks, ulfm)
    elif ranks is None:
        _train_here(config, run_dir, resume, elastic)
    elif runtime.launched() is not None:
        raise ConfigError(
            "-n: mpirun or srun started this process already; leave -n out, or start hpc-fl without them"
        )
    else:
        raise typer.Exit(_start_ranks(config, run_dir, ranks, program, ulfm, elastic))


HOSTS = "Machines and their ranks: h1:2,h2:2; each needs this installation, and ssh to it."
HOSTFILE = "The same as a file of mpirun: a line h1 slots=2 for each machine."
AS_HOROVOD = "Let `import horovod.torch` find hpc_fl.horovod: a script of Horovod runs unchanged."
ELASTIC = "Go on when a rank dies: for hvd.elastic.run, on one machine (ULFM)."


class AsHorovodrun(TyperCommand):
    """Takes horovodrun's options, too: its scripts and habits come along."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        from hpc_fl.launch.horovodrun import take

        valued = {
            name for option in self.params if not getattr(option, "is_flag", True) for name in option.opts
        }
        ctx.obj, rest = take(args, valued)
        return super().parse_args(ctx, rest)


@app.command(
    cls=AsHorovodrun, context_settings={"allow_interspersed_args": False, "ignore_unknown_options": True}
)
def run(
    context: typer.Context,
    program: Annotated[
        list[str], typer.Argument(metavar="PROGRAM [ARGUMENT ...]", help="python script.py ...")
    ],
    ranks: Annotated[
        int | None, typer.Option("-n", "-np", "--ranks", "--num-proc", min=1, help=RANKS_OF_RUN)
    ] = None,
    hosts: Annotated[str | None, typer.Option("-H", "--hosts", help=HOSTS)] = None,
    hostfile: Annotated[Path | None, typer.Option("--hostfile", help=HOSTFILE)] = None,
    as_horovod: Annotated[bool, typer.Option("--as-horovod", help=AS_HOROVOD)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=ELASTIC)] = False,
) -> None:
    """Run a program on several ranks, as horovodrun does: for scripts that import hpc_fl.horovod, or MPI.

    horovodrun's options are understood: -p, --start-timeout, --network-interfaces, --timeline-filename, ...
    Each line of output begins with its rank. A failure of one rank ends all, with its exit code.
    """
    from hpc_fl.launch import mpirun as launch

    if hosts is not None and hostfile is not None:
        raise ConfigError("-H and --hostfile: give one of them")
    where = ["--host", hosts] if hosts is not None else []
    where += ["--hostfile", str(hostfile)] if hostfile is not None else []
    given: Given = context.obj
    if given.unused:
        typer.echo(f"hpc-fl run: without effect here, and left out: {', '.join(given.unused)}", err=True)
    code = launch.run_program(ranks, program, where, given, as_horovod=as_horovod, elastic=elastic)
    raise typer.Exit(code)


def _start_ranks(
    config: Config, run_dir: Path | None, ranks: int, program: list[str], ulfm: bool | None, elastic: bool
) -> int:
    from hpc_fl.comm import runtime
    from hpc_fl.launch import mpirun as launch
    from hpc_fl.rundir import how_to_go_on

    runtime.check_installed(config.comm.transport)
    began = time.time()
    code = launch.launch(ranks, program, ulfm=ulfm, survives=elastic)
    if code not in (EXIT_OK, EXIT_CONFIG, EXIT_RESUME):
        typer.echo(how_to_go_on(config, run_dir, ranks, began), err=True, nl=False)
    return code


def _print_command(config: Config, program: list[str], ranks: int | None, ulfm: bool | None) -> None:
    import shlex

    from hpc_fl.config import dump_config
    from hpc_fl.launch import mpirun as launch

    typer.echo(dump_config(config))
    typer.echo(shlex.join(program if ranks is None else launch.mpirun_command(ranks, program, ulfm=ulfm)))


def _train_here(config: Config, run_dir: Path | None, resume: bool, elastic: bool) -> None:
    with lasting_imports():
        from hpc_fl.session import train as run

    if run(config, run_dir=run_dir, resume=resume, elastic=elastic).outcome.stopped:
        raise typer.Exit(EXIT_RESUME)
