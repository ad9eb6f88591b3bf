"""``python -m benchmarks``: the command line."""

import os
from pathlib import Path
from typing import Annotated, Final

import typer

from benchmarks import SUITE
from hpc_fl.bench import run_benchmark
from hpc_fl.cli import fail
from hpc_fl.cli.help import examples
from hpc_fl.cli.measure import BenchCommand, BenchmarkName, JsonFile, Quick, Strict
from hpc_fl.errors import EXIT_FAILURE, HpcFlError

_CHECKOUT: Final = Path(__file__).resolve().parents[1]

app = typer.Typer(add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False)


class _Command(BenchCommand):
    suite = SUITE


@app.command(cls=_Command, epilog=examples("round --help", "round --quick", program=SUITE.command))
def run(
    name: BenchmarkName,
    settings: Annotated[
        list[str] | None, typer.Argument(metavar="[option=value ...]", help="The benchmark's options.")
    ] = None,
    json_file: JsonFile = None,
    strict: Strict = False,
    quick: Quick = False,
) -> None:
    """Benchmark this checkout against baselines.

    Prints each case as soon as it is measured, with its baseline from the same run and whether it meets its
    target. Ctrl-C exits with 130 and keeps the finished cases. NAME --help shows a benchmark's options.
    """
    targets_met = run_benchmark(name, settings or [], json_file, quick=quick, suite=SUITE)
    if strict and not targets_met:
        raise typer.Exit(EXIT_FAILURE)


def main() -> None:
    """Run the command, turning an :class:`HpcFlError` into a message and an exit code."""
    # Workers and ranks import this package from any folder, and must not find the one that Opacus installs
    # under the same name.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(_CHECKOUT)]))
    try:
        app(prog_name=SUITE.command)
    except HpcFlError as error:
        fail(error)


if __name__ == "__main__":
    main()
