"""The form of a catalog and its entries, and the options that several benchmarks share."""

from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

Options: TypeAlias = Mapping[str, tuple[str | None, str]]
"""The default and the meaning of each option. A default of None is computed by the benchmark."""


class Benchmark(NamedTuple):
    """The description of one benchmark.

    Attributes:
        summary: What the benchmark measures, and its baseline.
        minutes: The approximate duration on 2 cores.
        quick: The options that ``--quick`` sets.
        options: The benchmark's options.
        case_options: Further options by case, if the cases have different ones.
    """

    summary: str
    minutes: float
    quick: str
    options: Options
    case_options: Mapping[str, Options] = {}


class Suite(NamedTuple):
    """The benchmarks that one command runs.

    Each is a module with a function ``run(options)`` that yields lists of records as soon as they are
    measured, and raises :class:`ConfigError` for invalid options. A module's ``show(records)``, if it has
    one, replaces the default printing.

    Attributes:
        command: The command, without the benchmark's name.
        package: The package of the modules.
        benchmarks: The descriptions, by the name of their module.
        others: Says how to run a benchmark that is not in this suite. ``{name}`` stands for its name.
    """

    command: str
    package: str
    benchmarks: Mapping[str, Benchmark]
    others: str


HOSTS: Final = ("4", "Hosts of the virtual cluster, with one rank each.")
RATE: Final = ("1gbit", "Link rate of the virtual cluster, in tc's notation.")
TIMES: Final = ("5", "Timed calls of each scheme.")
WARMUP: Final = ("8", "Untimed calls of each scheme that has an error-feedback residual.")
FIGURE: Final = ("", "Write a plot to this file.")
ROUNDS: Final = "Rounds of each run."
