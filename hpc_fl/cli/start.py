"""Commands that launch ranks: ``train``, and ``run`` for the user's own programs."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from hpc_fl.cli.app import PolicyFile, Settings, app, lasting_imports, load, newest_run
from hpc_fl.cli.help import examples
from hpc_fl.errors import EXIT_CONFIG, EXIT_OK, EXIT_RESUME, ConfigError

if TYPE_CHECKING:
    from hpc_fl.config import Config
    from hpc_fl.launch.horovodrun import HorovodrunOptions
    from hpc_fl.policy import Policy

RANKS = (
    "Start this many ranks with mpirun. Omit it under mpirun, srun or torchrun, or to train in one process."
)
RANKS_OF_RUN = "The number of ranks (default: all slots of the hosts or of the Slurm job)."
RESUME = "Resume from the newest checkpoint in --run-dir, or of the newest run with the configured name."
DRY_RUN = "Print the resolved configuration and the launch command, and exit."
GOES_ON = "If a rank dies, resume from the newest checkpoint with the others (ULFM, one machine)."
NO_ULFM = "With -n: disable ULFM fault tolerance, so that mpirun kills all ranks when one dies."


@app.command(
    epilog=examples(
        "train",
        "train configs/digits.yaml -n 4 rounds=50 exchange.codec=topk",
        "train --resume --run-dir runs/my-run",
    )
)
def train(
    settings: Settings = None,
    ranks: Annotated[int | None, typer.Option("-n", "--ranks", min=1, help=RANKS)] = None,
    run_dir: Annotated[
        Path | None, typer.Option(help="The run's folder (default: runs/NAME-DATE-TIME).")
    ] = None,
    resume: Annotated[bool, typer.Option("--resume", help=RESUME)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=GOES_ON)] = False,
    no_ulfm: Annotated[bool, typer.Option("--no-ulfm", help=NO_ULFM)] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help=DRY_RUN)] = False,
    policy: PolicyFile = None,
) -> None:
    """Train a model, on one or several ranks.

    Without a configuration, trains the built-in example: 10 parties on scikit-learn's digits.

    Exit codes: 0 done, 1 failed, 2 invalid input (nothing was started), 75 stopped by a signal after a
    checkpoint (run again with --resume).
    """
    from hpc_fl.comm import runtime
    from hpc_fl.config.compatibility.transport import require_torch_support
    from hpc_fl.policy import load_policy

    if no_ulfm and (ranks is None or elastic):
        raise ConfigError("--no-ulfm: needs -n and cannot be combined with --elastic; remove it")
    if resume and run_dir is None and all("=" in word for word in settings or []):
        run_dir = newest_run(settings or [])
    config = load(settings, run_dir if resume else None)
    conditions = None if policy is None else load_policy(policy)
    if runtime.choose_transport(config.comm.transport) == "torch":
        require_torch_support(config)
    # cohort.first counts arrivals in an MPI window, which Open MPI warns may hang after a rank dies.
    supports_ulfm = config.comm.transport in runtime.FAULT_TOLERANT_TRANSPORTS and config.cohort.first is None
    ulfm = elastic or (None if supports_ulfm and not no_ulfm else False)
    options = [] if run_dir is None else ["--run-dir", str(run_dir)]
    options += ["--resume"] if resume else []
    options += ["--elastic"] if elastic else []
    options += [] if policy is None else ["--policy", str(policy)]
    program = [sys.executable, "-m", "hpc_fl", "train", *(settings or []), *options]
    if dry_run:
        _print_command(config, program, ranks, ulfm)
    elif ranks is None:
        _train_here(config, run_dir, resume, elastic, conditions)
    elif (launch := runtime.launched()) is not None:
        raise ConfigError(
            f"-n: {launch.by} started this process already; leave -n out, or start hpc-fl alone"
        )
    else:
        raise typer.Exit(_start_ranks(config, run_dir, ranks, program, ulfm, elastic))


HOSTS = "Hosts and their slots: h1:2,h2:2. Each needs this installation and ssh access."
HOSTFILE = "An mpirun hostfile, with a line such as 'h1 slots=2' for each host."
AS_HOROVOD = "Make `import horovod.torch` load hpc_fl.horovod, so that Horovod scripts run unchanged."
ELASTIC = "Continue when a rank dies, for hvd.elastic.run (ULFM, one machine)."


class AsHorovodrun(TyperCommand):
    """A command that also accepts horovodrun's options, and leaves them in ``ctx.obj``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        from hpc_fl.launch.horovodrun import extract_horovodrun_options

        valued = {
            name for option in self.params if not getattr(option, "is_flag", True) for name in option.opts
        }
        ctx.obj, rest = extract_horovodrun_options(args, valued)
        return super().parse_args(ctx, rest)


@app.command(
    cls=AsHorovodrun,
    context_settings={"allow_interspersed_args": False, "ignore_unknown_options": True},
    epilog=examples("run -n 4 python script.py", "run -H h1:2,h2:2 --as-horovod python script.py"),
)
def run(
    context: typer.Context,
    program: Annotated[
        list[str], typer.Argument(metavar="PROGRAM [ARGUMENT ...]", help="The command to run on each rank.")
    ],
    ranks: Annotated[
        int | None, typer.Option("-n", "-np", "--ranks", "--num-proc", min=1, help=RANKS_OF_RUN)
    ] = None,
    hosts: Annotated[str | None, typer.Option("-H", "--hosts", help=HOSTS)] = None,
    hostfile: Annotated[Path | None, typer.Option("--hostfile", help=HOSTFILE)] = None,
    as_horovod: Annotated[bool, typer.Option("--as-horovod", help=AS_HOROVOD)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=ELASTIC)] = False,
) -> None:
    """Run your own MPI or Horovod script, as horovodrun does.

    Accepts horovodrun's options, such as -p, --start-timeout, --network-interfaces and --timeline-filename.
    Each output line is prefixed with its rank. If one rank fails, all end with its exit code.
    """
    from hpc_fl.launch import mpirun as launch

    if hosts is not None and hostfile is not None:
        raise ConfigError("-H and --hostfile: give one of them")
    host_options = ["--host", hosts] if hosts is not None else []
    host_options += ["--hostfile", str(hostfile)] if hostfile is not None else []
    given: HorovodrunOptions = context.obj
    if given.unused:
        typer.echo(f"hpc-fl run: without effect here, and left out: {', '.join(given.unused)}", err=True)
    code = launch.run_program(ranks, program, host_options, given, as_horovod=as_horovod, elastic=elastic)
    raise typer.Exit(code)


def _start_ranks(
    config: Config, run_dir: Path | None, ranks: int, program: list[str], ulfm: bool | None, elastic: bool
) -> int:
    from hpc_fl.comm import runtime
    from hpc_fl.launch import mpirun as launch
    from hpc_fl.rundir import resume_hint

    runtime.check_installed(config.comm.transport)
    began = time.time()
    code = launch.launch(ranks, program, ulfm=ulfm, survives=elastic)
    if code not in (EXIT_OK, EXIT_CONFIG, EXIT_RESUME):
        typer.echo(resume_hint(config, run_dir, ranks, began), err=True, nl=False)
    return code


def _print_command(config: Config, program: list[str], ranks: int | None, ulfm: bool | None) -> None:
    import shlex

    from hpc_fl.config import dump_config
    from hpc_fl.launch import mpirun as launch

    typer.echo(dump_config(config))
    typer.echo(shlex.join(program if ranks is None else launch.mpirun_command(ranks, program, ulfm=ulfm)))


def _train_here(
    config: Config, run_dir: Path | None, resume: bool, elastic: bool, policy: Policy | None
) -> None:
    with lasting_imports():
        from hpc_fl.session import train as run

    if run(config, run_dir=run_dir, resume=resume, elastic=elastic, policy=policy).outcome.stopped:
        raise typer.Exit(EXIT_RESUME)
