"""Commands that inspect the installation, a configuration or finished runs."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from hpc_fl.cli.app import Folder, Settings, app, files_read, load, warn_of_settings
from hpc_fl.cli.help import examples
from hpc_fl.cli.layout import reject
from hpc_fl.core.own_files import require_output
from hpc_fl.core.telemetry.units import terminal
from hpc_fl.errors import EXIT_FAILURE, ConfigError, ModelError, listed

CLUSTER = "Test the kernels, exchanges and links of all ranks. Start it with mpirun, srun or torchrun."
REPORT = "With --cluster: the report's file (default: doctor.json)."
TIMEOUT = "With --cluster: the seconds after which a check counts as hung (default: 60)."
REQUIRE = "A condition for every row: 'accuracy>=0.9'; also loss, bytes, seconds or your metric. Repeatable."
BASELINE = "A run or sweep. No row's accuracy may be more than --tolerance below its accuracy."
RANKS = "The number of ranks of the run, among which the parties are divided; default: the fewest possible."
SUMMARY = "Write the table to this file: .csv, .md (Markdown) or .tex (LaTeX). Repeatable."
CURVES = "Write one line per run and round to this CSV file."
ROUND = "The round whose scores are compared. The best one follows each run's evaluate.monitor."
BY = "Also split rows by comm.threads or training.executor, which may be auto-selected. Repeatable."


@app.command(epilog=examples("doctor", "run -n 4 hpc-fl doctor --cluster", "submit --doctor -N 2"))
def doctor(
    cluster: Annotated[bool, typer.Option("--cluster", help=CLUSTER)] = False,
    json_file: Annotated[Path | None, typer.Option("--json", help=REPORT)] = None,
    timeout: Annotated[float | None, typer.Option(min=1, help=TIMEOUT)] = None,
) -> None:
    """Check the installation, and say how to fix what is missing.

    Exits with 1 in a job whose GPUs torch cannot use, and with --cluster if any check fails.
    """
    if cluster:
        from hpc_fl.cluster.checks.run import check_cluster

        raise typer.Exit(check_cluster(json_file, timeout or 60.0))
    reject({"--json": json_file, "--timeout": timeout}, "needs --cluster; add that, or remove this option")
    from hpc_fl.cluster.doctor import print_doctor
    from hpc_fl.comm.missing_gpus import why_gpus_unused

    print_doctor()
    if why_gpus_unused():
        raise typer.Exit(EXIT_FAILURE)


@app.command(epilog=examples("report runs/my-run"))
def report(run_dir: Folder) -> None:
    """Write a run's plots and metrics to RUN_DIR/report.html.

    In a site's own folder, the page shows that site's scores and notes.
    """
    from hpc_fl.engine.report import write_report

    typer.echo(write_report(run_dir))


@app.command(
    epilog=examples(
        "compare runs/dense runs/topk --to 0.9 -o accuracy.png", "compare runs/sweep --summary table.tex"
    )
)
def compare(
    runs: Annotated[list[Path], typer.Argument(metavar="RUN...", help="Folders of runs or sweeps.")],
    to: Annotated[
        float | None, typer.Option("--to", help="Also show the rounds, bytes and time to this accuracy: 0.9.")
    ] = None,
    summary: Annotated[list[Path] | None, typer.Option("--summary", help=SUMMARY)] = None,
    curves: Annotated[Path | None, typer.Option("--curves", help=CURVES)] = None,
    csv: Annotated[
        Path | None, typer.Option("--csv", help="Write one line per run to this CSV file.")
    ] = None,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="Write a plot to this file (PNG, SVG or PDF).")
    ] = None,
    require: Annotated[list[str] | None, typer.Option("--require", help=REQUIRE)] = None,
    baseline: Annotated[Path | None, typer.Option("--baseline", help=BASELINE)] = None,
    tolerance: Annotated[
        float, typer.Option("--tolerance", min=0, help="The accuracy that --baseline allows a row to lose.")
    ] = 0.005,
    by: Annotated[list[str] | None, typer.Option("--by", help=BY)] = None,
    round_: Annotated[str, typer.Option("--round", metavar="last|best", help=ROUND)] = "last",
) -> None:
    """Compare runs in a table or a plot.

    Runs that differ only in their seed form one row, with mean and standard deviation.

    Exit codes: 0 done, 1 a row does not meet --require or --baseline, 2 invalid input.
    """
    from hpc_fl.engine.report import comparison, table_files
    from hpc_fl.engine.report.groups import read_groups, unfinished, warned, without_rounds

    if round_ not in ("last", "best"):
        raise ConfigError(f"--round: got {round_!r}, expected last or best")
    read = partial(read_groups, by=by or [], best=round_ == "best")
    summaries = summary or []
    for path in summaries:
        if path.suffix.lower() not in table_files.SUMMARY_SUFFIXES:
            raise ConfigError(f"--summary: got {path}, expected a name that ends in .csv, .md or .tex")
    outputs = [("--csv", csv), ("--output", output), ("--curves", curves)]
    _require_outputs([*outputs, *(("--summary", path) for path in summaries)])
    groups = read(runs)
    requirements = [comparison.Requirement.parse(text, groups) for text in require or []]
    if baseline is not None:
        requirements.append(comparison.baseline_requirement(read([baseline]), tolerance))

    console = terminal()
    console.print(comparison.table(groups, to, console))
    if mixed := sorted({key for group in groups for key in group.mixed}):
        typer.echo(f"runs of a row differ in {', '.join(mixed)} too: --by {mixed[0]} tells them apart")
    if csv is not None:
        table_files.write_runs(groups, to, csv)
    for path in summaries:
        table_files.write_summary(groups, to, path)
    if curves is not None:
        table_files.write_curves(groups, curves)
    if output is not None:
        from hpc_fl.engine.report.comparison_plot import draw  # with matplotlib

        draw(groups, output)

    failures = [line for requirement in requirements for line in requirement.failures(groups)]
    incomplete = [f"left out: {path} has not finished a round" for path in without_rounds(runs)]
    incomplete += unfinished(groups)
    if lines := [*warned(groups), *failures, *incomplete]:
        typer.echo("\n".join(lines), err=True)
    if failures or (requirements and incomplete):  # An unfinished run meets no requirement.
        raise typer.Exit(EXIT_FAILURE)


def _require_outputs(outputs: list[tuple[str, Path | None]]) -> None:
    """Raise ConfigError unless each option that is given names a file of its own that may be written."""
    option_by_file: dict[Path, str] = {}
    for option, path in outputs:
        if path is None:
            continue
        require_output(option, path)
        if (other := option_by_file.setdefault(path.resolve(), option)) != option:
            raise ConfigError(f"{other} and {option} are both {path}; give each its own file")


@app.command(epilog=examples("data partition.alpha=0.1 -o labels.png"))
def data(
    settings: Settings = None,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="Write a plot to this file (PNG, SVG or PDF).")
    ] = None,
) -> None:
    """Show each party's number of samples of each label.

    With data.local, shows the parties on this machine.
    """
    from numpy.random import default_rng

    from hpc_fl.data import Dataset, as_dataset, as_local, notes_of, partition
    from hpc_fl.data.splits import label_distribution
    from hpc_fl.engine import assemble
    from hpc_fl.engine.assemble.data.party_data import read_divided

    config = load(settings)
    if output is not None:
        require_output("--output", output, files_read(settings, config))
    config, loaded = read_divided(config)
    local = as_local(loaded)
    opened = loaded if isinstance(loaded, Dataset) else local  # Tables are preprocessed only once.
    for note in notes_of(opened):
        typer.echo(note)
    if columns := next((party.columns for party in local.parties.values()), ()):
        typer.echo(f"features: {listed(columns, 40)}")

    # Data that come with their own parties keep them. Other data are partitioned as configured.
    if config.data.local or getattr(loaded, "named", None) is not None:
        dataset = as_dataset(local)
        typer.echo(f"parties here: {listed(f'{number} {name}' for number, name in enumerate(local.parties))}")
        division = partition.natural(dataset.train, len(local.parties), rng=default_rng())
    else:
        dataset = as_dataset(opened)
        division = assemble.make_partition(config, dataset)

    typer.echo(f"held out for testing, and not counted below: {len(dataset.test):,} samples")
    if dataset.train.labels is None:
        typer.echo(f"samples: {listed(division.sizes.tolist(), 40)}; the data have no class labels to show")
        return
    matrix = label_distribution.label_matrix(dataset.train, division)
    terminal().print(label_distribution.table(matrix))
    if output is not None:
        label_distribution.draw(matrix, output)
        typer.echo(output)


@app.command(epilog=examples("plan model=mlp parallel.stages=2"))
def plan(
    settings: Settings = None,
    ranks: Annotated[int | None, typer.Option("-n", "--ranks", min=1, help=RANKS)] = None,
) -> None:
    """Predict a run's memory and disk space, and a split's stages."""
    from hpc_fl.engine.advice.header import describe_codec
    from hpc_fl.engine.advice.memory import MemoryPlan
    from hpc_fl.engine.advice.residuals import residual_advice
    from hpc_fl.parallel.capacity import host_memory_warning

    memory = MemoryPlan(load(settings), ranks)
    console = terminal(highlight=False)
    if memory.fallback is not None:
        typer.echo(f"warning: {host_memory_warning(memory.fallback)}", err=True)
    buffers = memory.buffers
    if buffers.config.exchange.compresses:
        typer.echo(f"codec: {describe_codec(buffers.algorithm, brief=True)}\n")
    console.print(memory.buffer_table())
    typer.echo(f"\npeak of the whole run (ranks: {memory.ranks}, parties per rank: {memory.buffers.hosted})")
    console.print(memory.peak_table())
    typer.echo("model and state: the first table's buffers, plus activations, temporaries and frozen weights")
    typer.echo(f"\n{memory.describe_host_memory()}")
    typer.echo(f"\n{memory.describe_checkpoints()}")
    if advice := residual_advice(buffers, nodes=buffers.ranks):
        typer.echo(advice)

    try:
        memory.require_fit()
    except ModelError as error:
        # ``is_split`` means that the model is cut into pipeline stages.
        if memory.is_split:  # The cuts depend on this machine's memory, so there is no plan to show.
            raise
        typer.echo(f"warning: on this machine, {error}", err=True)

    if not memory.is_split:
        return
    for warning in memory.split.warnings():
        typer.echo(warning, err=True)
    for part in memory.split.report():
        if isinstance(part, str):  # The console would wrap a timeline.
            typer.echo(part)
        else:
            console.print(part)


@app.command(epilog=examples("config my.yaml strategy=fedadam"))
def config(settings: Settings = None) -> None:
    """Print the resolved configuration, with all defaults."""
    from hpc_fl.config import dump_config

    loaded = load(settings)
    warn_of_settings(loaded)
    typer.echo(dump_config(loaded), nl=False)
