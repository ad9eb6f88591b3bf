"""The ``run`` command, which launches the user's own programs."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand

from hpc_fl.cli.app import app
from hpc_fl.cli.help import examples
from hpc_fl.cli.layout import Backend, ElasticBackend, Exports, Hostfile, Hosts, Layout, Spare, Spares, reject
from hpc_fl.comm.launch.variables import export, user_variables
from hpc_fl.core.own_files import require_output
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from hpc_fl.comm.launch.horovodrun import HorovodrunOptions
    from hpc_fl.comm.membership_protocol import Rules

PROGRAM = "The command to run on each rank."
RANKS = "The number of ranks (default: all slots of the hosts or of the Slurm job)."
AS_HOROVOD = "Make `import horovod.torch` load hpc_fl.horovod, so that Horovod scripts run unchanged."
ELASTIC = "Continue when a rank or a host is lost, for hvd.elastic.run and DiLoCo scripts."
MIN_RANKS = "The fewest ranks that may continue (default: 1). Implies --elastic, as in horovodrun."
SILENCE = "With --elastic: the seconds without a heartbeat after which a worker is lost."
WAIT = "With --elastic: the seconds for which too few survivors wait for others."
ROUND_TIMEOUT = "With --elastic: the seconds without progress after which a worker has hung."
TICKET = "With --elastic: write the file that --join needs. It holds the job's secret."
JOIN = "Start the program as one more worker of the running job that wrote this --ticket file."


class AsHorovodrun(TyperCommand):
    """A command that also accepts horovodrun's options, and leaves them in ``ctx.obj``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        from hpc_fl.comm.launch.horovodrun import extract_horovodrun_options

        options_with_values = [option for option in self.params if not getattr(option, "is_flag", True)]
        names_with_values = {name for option in options_with_values for name in option.opts}
        ctx.obj, rest = extract_horovodrun_options(args, names_with_values)
        return super().parse_args(ctx, rest)


@app.command(
    cls=AsHorovodrun,
    context_settings={"allow_interspersed_args": False, "ignore_unknown_options": True},
    epilog=examples(
        "run -n 4 python script.py",
        "run -H h1:2,h2:2 --as-horovod python script.py",
        "run -H h1:2,h2:2 --elastic --ticket job.json python script.py",
        "run --join job.json python script.py",
    ),
)
def run(
    context: typer.Context,
    program: Annotated[list[str], typer.Argument(metavar="PROGRAM [ARGUMENT ...]", help=PROGRAM)],
    ranks: Annotated[
        int | None, typer.Option("-n", "-np", "--ranks", "--num-proc", min=1, help=RANKS)
    ] = None,
    hosts: Hosts = None,
    hostfile: Hostfile = None,
    as_horovod: Annotated[bool, typer.Option("--as-horovod", help=AS_HOROVOD)] = False,
    elastic: Annotated[bool, typer.Option("--elastic", help=ELASTIC)] = False,
    spares: Spares = 0,
    backend: ElasticBackend = Backend.AUTO,
    min_np: Annotated[int | None, typer.Option("--min-np", "--min-num-proc", min=1, help=MIN_RANKS)] = None,
    silence: Annotated[float | None, typer.Option(help=SILENCE)] = None,
    wait: Annotated[float | None, typer.Option("--wait", "--elastic-timeout", help=WAIT)] = None,
    round_timeout: Annotated[float | None, typer.Option(help=ROUND_TIMEOUT)] = None,
    ticket: Annotated[Path | None, typer.Option(help=TICKET)] = None,
    join: Annotated[Path | None, typer.Option(help=JOIN)] = None,
    spare: Spare = False,
    exports: Exports = None,
) -> None:
    """Run your own MPI or Horovod script, as horovodrun does.

    Accepts horovodrun's options, such as -p, --start-timeout, --network-interfaces and --timeline-filename.
    Each output line is prefixed with its rank. Without --elastic, if one rank fails, all end with its code.
    """
    from hpc_fl.comm.launch.mpirun import run_program

    layout = Layout(ranks, hosts, hostfile, spares, backend, export(exports or ()))
    # AsHorovodrun.parse_args has left horovodrun's own options in the context.
    horovodrun: HorovodrunOptions = context.obj
    limits = {"--silence": silence, "--wait": wait, "--round-timeout": round_timeout}
    # These options rule out MPI's fault tolerance (ULFM), so an elastic job then uses the store backend.
    needs_store = {"--min-np": min_np, **limits, "--ticket": ticket}

    if join is not None:
        reject(layout.options | needs_store, "--join adds one worker to a running job; remove this option")
        _join(program, join, horovodrun, as_horovod=as_horovod, spare=spare)
    reject({"--spare": spare}, "needs --join; to start a job with spares, use --spares")

    if elastic or min_np is not None:
        layout = layout.resolve(needs_store)
    else:
        reject(layout.elastic_options | needs_store, "needs --elastic; add that, or remove this option")

    if layout.backend is Backend.STORE:
        rules = _rules(limits, min_np)
        code = _run_over_store(program, layout, rules, ticket, horovodrun, as_horovod=as_horovod)
    else:
        _mention_unused(horovodrun.unused)
        code = run_program(
            layout.ranks,
            program,
            layout.mpirun_hosts(),
            horovodrun,
            as_horovod=as_horovod,
            elastic=elastic,
            exports=layout.exports,
        )
    raise typer.Exit(code)


def _mention_unused(names: list[str]) -> None:
    if names:
        typer.echo(f"hpc-fl run: without effect here, and left out: {', '.join(names)}", err=True)


def _rules(limits: dict[str, float | None], min_ranks: int | None) -> Rules:
    """Build the rules from the time limits that were given, by option name."""
    from hpc_fl.config.elastic import Elastic
    from hpc_fl.config.load import make_section

    # The option --round-timeout is the key round_timeout.
    settings = {name[2:].replace("-", "_"): value for name, value in limits.items() if value is not None}
    try:
        return make_section(Elastic, {**settings, "min_ranks": min_ranks or 1}).rules()
    except ConfigError as error:
        # The message names a configuration key, but the user wrote an option.
        key, _, problem = str(error).splitlines()[0].partition(":")
        raise ConfigError(f"--{key.replace('_', '-')}:{problem}") from error


def _worker_variables(given: HorovodrunOptions, *, as_horovod: bool) -> dict[str, str]:
    """Return the variables of a worker that mpirun does not start, and name the options that need mpirun."""
    from hpc_fl.comm.launch.mpirun import script_variables

    _mention_unused([*given.unused, *given.mpirun_only])
    variables = script_variables(as_horovod=as_horovod, report_exits=False) | given.variables
    # horovodrun's --network-interfaces has set this variable. Gloo is to use the same interfaces.
    interfaces = given.variables.get("NCCL_SOCKET_IFNAME")
    return variables | ({"GLOO_SOCKET_IFNAME": interfaces} if interfaces else {})


def _run_over_store(
    program: list[str],
    layout: Layout,
    rules: Rules,
    ticket: Path | None,
    given: HorovodrunOptions,
    *,
    as_horovod: bool,
) -> int:
    """Run the program as an elastic job on the store backend, and return the job's exit code."""
    from hpc_fl.cli.coordinate import StoreJob, run_job

    if ticket is not None:
        require_output("--ticket", ticket, [*filter(os.path.isfile, program), layout.hostfile])
    places = layout.places()
    ranks = len(places) - layout.spares
    layout.require_ranks("--min-np", rules.min_ranks)

    worker_variables = _worker_variables(given, as_horovod=as_horovod)
    # The coordinator listens on the first of the workers' interfaces, if any are named.
    interface = worker_variables.get("GLOO_SOCKET_IFNAME", "").partition(",")[0] or None
    forwarded_variables = user_variables() if layout.mpirun_hosts() else {}
    variables = forwarded_variables | layout.variables() | worker_variables

    ssh = shlex.split(" ".join(given.ssh))
    job = StoreJob(
        program, places, ranks, rules, interface, script=True, variables=variables, ssh=ssh, ticket=ticket
    )
    return run_job(job)


def _join(
    program: list[str], ticket: Path, given: HorovodrunOptions, *, as_horovod: bool, spare: bool
) -> NoReturn:
    """Replace this process with the program, as a joining worker."""
    from hpc_fl.cli.coordinate import quiet_torch
    from hpc_fl.comm.membership_protocol import Ticket

    admission = Ticket.read(ticket).environment(None, spare=spare)
    quiet_torch()
    environment = {**os.environ, **_worker_variables(given, as_horovod=as_horovod), **admission}
    try:
        os.execvpe(program[0], program, environment)
    except OSError as error:
        raise ConfigError(f"cannot start {program[0]} ({error.strerror}); check the command") from error
