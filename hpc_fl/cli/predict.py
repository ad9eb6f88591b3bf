"""Commands that measure a machine and predict round times from it: ``probe`` and ``predict``."""

from pathlib import Path
from typing import Annotated

import typer

from hpc_fl.cli.app import Settings, app, files_read, load
from hpc_fl.cli.help import examples
from hpc_fl.comm.launch.python import module_command
from hpc_fl.core.own_files import require_output, require_own
from hpc_fl.core.telemetry.units import wide_terminal
from hpc_fl.errors import ConfigError

MACHINE = Path("machine.yaml")
OUTPUT = "The machine file to write, for hpc-fl predict (default: machine.yaml)."
RANKS = "Start this many ranks with mpirun. Omit it under mpirun or srun."
NODES = "The number of nodes (default: enough to give every rank a core, or one per rank if unknown)."
GBIT = "Payload bandwidth between nodes in Gbit/s, each way. Overrides the machine file."
LATENCY = "Latency between nodes in microseconds. Overrides the machine file."
FROM = "The machine file from hpc-fl probe. Without it, all speeds are assumed."
PARAMETERS = "Predict for a model with this many parameters, without building it: 10e9."
STEP = "The duration of a party's local step, in seconds."
PLOT = "Plot the round time against the number of ranks to this file (PNG or SVG)."
SIMULATE = "Simulate round by round: stragglers=0.05,slowdown=3,jitter=0.1,lifetime=1e6,gossip=true or none."


@app.command(epilog=examples("probe my.yaml -n 2"))
def probe(
    settings: Settings = None,
    ranks: Annotated[int | None, typer.Option("-n", "--ranks", min=1, help=RANKS)] = None,
    output: Annotated[Path | None, typer.Option("-o", "--output", help=OUTPUT)] = None,
) -> None:
    """Measure this machine's links and kernels for hpc-fl predict.

    With a configuration, also measures a local step. Takes at most two minutes. To measure both intra-node
    and inter-node links, start it with mpirun or srun on at least two nodes with several ranks each.
    """
    from hpc_fl.comm import runtime
    from hpc_fl.comm.launch.mpirun import launch
    from hpc_fl.comm.launchers import started_by

    config = load(settings) if settings else None
    if ranks is not None:
        if (launcher := started_by()) is not None:
            raise ConfigError(f"-n: {launcher} started this process already; leave -n out")
        _require_free(output, files_read(settings, config))
        program = [*module_command(), "probe", *(settings or []), "--output", str(output or MACHINE)]
        raise typer.Exit(launch(ranks, program))

    from hpc_fl.cluster.prediction.display import machine_table
    from hpc_fl.cluster.prediction.probe import measure_machine

    transport = runtime.start()
    with runtime.guard(transport):
        if transport.rank == 0:
            _require_free(output, files_read(settings, config))
        runtime.set_threads(transport, None)
        machine = measure_machine(transport, config)
        if transport.rank == 0:
            machine.save(output or MACHINE)
            wide_terminal().print(machine_table(machine))
            typer.echo(output or MACHINE)


def _require_free(output: Path | None, inputs: list[Path | str | None]) -> None:
    """Raise :class:`ConfigError` unless the machine file may be written, by default as machine.yaml."""
    from hpc_fl.cluster.prediction.machine import Machine

    require_output("--output", output or MACHINE, inputs)
    if output is None:  # A file that the user has written or edited does not equal its own dump.
        advice = f"or replace it with --output {MACHINE}"
        require_own(MACHINE, lambda content: content in (b"", Machine.load(MACHINE).dump()), advice)


@app.command(epilog=examples("predict my.yaml -m machine.yaml -n 512 --nodes 64"))
def predict(
    settings: Settings = None,
    ranks: Annotated[int, typer.Option("-n", "--ranks", help="The number of ranks, up to 100,000.")] = 16,
    nodes: Annotated[int | None, typer.Option(help=NODES)] = None,
    gbit: Annotated[float | None, typer.Option(help=GBIT)] = None,
    latency_us: Annotated[float | None, typer.Option(help=LATENCY)] = None,
    machine: Annotated[Path | None, typer.Option("-m", "--machine", help=FROM)] = None,
    parameters: Annotated[float | None, typer.Option(help=PARAMETERS)] = None,
    step_seconds: Annotated[float | None, typer.Option(help=STEP)] = None,
    plot: Annotated[Path | None, typer.Option("-o", "--plot", help=PLOT)] = None,
    simulate: Annotated[str | None, typer.Option(help=SIMULATE)] = None,
    buckets: Annotated[
        int, typer.Option(min=1, help="The number of parts that are exchanged, as under DDP.")
    ] = 1,
) -> None:
    """Predict the time of a round on many ranks, and the best codec.

    Shows the time by phase, for each codec and collective. Starts no ranks. See docs/benchmarks/scaling.md
    for the cost model and its error.
    """
    from hpc_fl.cluster.prediction.answer import answer
    from hpc_fl.cluster.prediction.machine import ASSUMED, Machine

    for option, value in {"gbit": gbit, "parameters": parameters, "step-seconds": step_seconds}.items():
        if value is not None and not 0 < value < float("inf"):
            raise ConfigError(f"--{option}: got {value:g}, expected more than 0")
    if latency_us is not None and not 0 <= latency_us < float("inf"):
        raise ConfigError(f"--latency-us: got {latency_us:g}, expected 0 or more")

    config = load(settings)
    if plot is not None:
        require_output("--plot", plot, [machine, *files_read(settings, config)])
    size = None if parameters is None else int(parameters)
    speeds = ASSUMED if machine is None else Machine.load(machine)
    # Fill in missing codecs.
    speeds = speeds.model_copy(update={"kernels": ASSUMED.kernels | speeds.kernels})
    speeds = speeds.with_link(gbit, latency_us, step_seconds)

    console = wide_terminal()
    for part in answer(
        config, speeds, ranks, nodes, parameters=size, simulated=simulate, plot=plot, buckets=buckets
    ):
        console.print(part, soft_wrap=isinstance(part, str))
