"""The ``bench`` command."""

from pathlib import Path
from typing import Annotated, Any, ClassVar

import typer
from typer.core import TyperCommand

from hpc_fl.bench.catalog import INSTALLED, TUNE_OPTIONS, Options, Suite
from hpc_fl.cli.app import app
from hpc_fl.cli.help import examples
from hpc_fl.errors import EXIT_FAILURE, ConfigError

BENCH_SETTINGS = "The benchmark's options. With --tune: [CONFIG.yaml] [key.sub=value ...]."
TUNE = "With collectives: measure this network and the kernels, and recommend a codec."

BenchmarkName = Annotated[str, typer.Argument(help="One of the benchmarks listed below.")]
JsonFile = Annotated[Path | None, typer.Option("--json", help="Write the records to this JSON file.")]
Strict = Annotated[bool, typer.Option("--strict", help="Exit with 1 if a target is missed.")]
Quick = Annotated[bool, typer.Option("--quick", help="Run a reduced version, in at most two minutes.")]


class BenchCommand(TyperCommand):
    """Adds the list of benchmarks to the help, or the options of the benchmark that is named."""

    suite: ClassVar[Suite] = INSTALLED

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # --help is handled before the arguments are parsed, so look for the name here.
        ctx.meta["benchmark"] = next((word for word in args if word in self.suite.benchmarks), None)
        return super().parse_args(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        name = ctx.meta.get("benchmark")
        if name is None:
            super().format_help(ctx, formatter)
            return
        benchmark = self.suite.benchmarks[name]
        formatter.write_usage(f"{ctx.command_path} {name}", "[OPTIONS] [option=value ...]")
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(
                f"{benchmark.summary} Takes about {benchmark.minutes:g} min on 2 cores. Separate several "
                f"values of an option with commas. --quick sets: {benchmark.quick}"
            )
        _write_options(formatter, "Benchmark options", benchmark.options)
        for case, options in benchmark.case_options.items():
            _write_options(formatter, f"Options of case={case}", options)
        if name == "collectives":
            _write_options(formatter, "Options with --tune", TUNE_OPTIONS)
        formatter.write_paragraph()
        formatter.write_text(f"For --json, --strict and the other flags, see {self.suite.command} --help.")
        formatter.write_paragraph()
        formatter.write_text(examples(f"{name} {benchmark.quick}", program=self.suite.command))

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Benchmarks"):
            formatter.write_dl([(name, entry.summary) for name, entry in self.suite.benchmarks.items()])
        formatter.write_paragraph()
        formatter.write_text(self.suite.others.format(name="NAME"))
        super().format_epilog(ctx, formatter)


def _write_options(formatter: Any, heading: str, options: Options) -> None:
    rows = [
        (key, f"{meaning}  [default: {default.replace(',', ', ')}]" if default else meaning)
        for key, (default, meaning) in options.items()
    ]
    with formatter.section(heading):
        formatter.write_dl(rows)


@app.command(
    cls=BenchCommand,
    epilog=examples("bench scaling --help", "bench kernels --quick", "bench collectives --tune -n 4"),
)
def bench(
    name: BenchmarkName,
    settings: Annotated[
        list[str] | None, typer.Argument(metavar="[option=value ...]", help=BENCH_SETTINGS)
    ] = None,
    device: Annotated[str | None, typer.Option(help="For kernels: cpu or cuda.")] = None,
    json_file: JsonFile = None,
    strict: Strict = False,
    quick: Quick = False,
    tune: Annotated[bool, typer.Option("--tune", help=TUNE)] = False,
    ranks: Annotated[
        int | None, typer.Option("-n", "--ranks", min=1, help="With --tune: start this many ranks.")
    ] = None,
) -> None:
    """Benchmark this installation against baselines.

    Prints each case as soon as it is measured, with its baseline from the same run and whether it meets its
    target. Ctrl-C exits with 130 and keeps the finished cases. hpc-fl bench NAME --help shows a benchmark's
    options.
    """
    from hpc_fl.bench import run_benchmark

    if tune and name != "collectives":
        raise ConfigError(f"--tune: got bench {name}, expected bench collectives")
    if tune:
        from hpc_fl.bench.collectives.tune import tune as choose_codec

        raise typer.Exit(choose_codec(settings or [], ranks))
    if ranks is not None:
        raise ConfigError("-n: needs --tune; for a benchmark's own options, see hpc-fl bench NAME --help")
    device_option = [] if device is None else [f"device={device}"]
    targets_met = run_benchmark(name, [*(settings or []), *device_option], json_file, quick=quick)
    if strict and not targets_met:
        raise typer.Exit(EXIT_FAILURE)
