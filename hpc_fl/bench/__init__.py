"""Benchmarks, each of which compares its measurements with a baseline from the same run."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import ClassVar, Final

from hpc_fl.bench.catalog import BENCHMARKS, INSTALLED, Options, Suite
from hpc_fl.core.own_files import require_output
from hpc_fl.errors import ConfigError

__all__ = ["BENCHMARKS", "BenchmarkOptions", "run_benchmark"]

_OUTPUT_OPTIONS: Final = ("plot", "figure", "record")


class BenchmarkOptions(dict[str, str]):
    """The options of a benchmark: those given as ``key=value``, and defaults for the others."""

    suite: ClassVar[Suite] = INSTALLED

    def __init__(
        self, benchmark: str, given: Mapping[str, str], declared: Options | None = None, **computed: str
    ) -> None:
        """Fill in the defaults.

        Args:
            benchmark: The benchmark's name.
            given: The options from the command line.
            declared: The accepted options. By default, those of the benchmark's entry in ``suite``.
            **computed: The defaults of the options that are declared with None.

        Raises:
            ConfigError: If ``given`` has an option that is not declared.
        """
        declared = self.suite.benchmarks[benchmark].options if declared is None else declared
        default = {key: computed[key] if value is None else value for key, (value, _) in declared.items()}
        if unknown := sorted(given.keys() - default):
            raise ConfigError(f"bench {benchmark}: got {unknown[0]!r}, expected {', '.join(default)}")
        super().__init__({**default, **given})
        self.given = frozenset(given)
        """The keys that were given, whatever their values."""

    def names(self, key: str, known: Mapping[str, object]) -> tuple[str, ...]:
        """Parse an option as comma-separated keys of ``known``, or raise :class:`ConfigError`."""
        names = tuple(filter(None, self[key].split(",")))
        if unknown := [name for name in names if name not in known]:
            raise ConfigError(f"{key}: got {unknown[0]!r}, expected any of {', '.join(known)}")
        return names

    def numbers(self, key: str, least: int = 1) -> tuple[int, ...]:
        """Parse an option as comma-separated integers, such as ``4,25e6``.

        Raises :class:`ConfigError` if one is not a number or is below ``least``.
        """
        try:
            numbers = tuple(int(float(word)) for word in self[key].split(",") if word)
        except ValueError:
            numbers = (least - 1,)  # Fails the check below.
        if any(number < least for number in numbers):
            raise ConfigError(f"{key}: got {self[key]!r}, expected numbers of at least {least}")
        return numbers

    def number(self, key: str, least: int = 1) -> int:
        """Parse an option as one integer of at least ``least``, or raise :class:`ConfigError`."""
        numbers = self.numbers(key, least)
        if len(numbers) != 1:
            raise ConfigError(f"{key}: got {self[key]!r}, expected one number of at least {least}")
        return numbers[0]


def run_benchmark(
    name: str,
    options: Sequence[str],
    json_file: Path | None,
    *,
    quick: bool = False,
    suite: Suite = INSTALLED,
) -> bool:
    """Run a benchmark and print its records as they are measured.

    Args:
        name: The name of a benchmark of ``suite``.
        options: The benchmark's options, as ``key=value`` strings.
        json_file: A file that is rewritten after each case, so that an interrupted run keeps its results.
        quick: Whether to apply the benchmark's reduced settings, which ``options`` override. No target is
            then checked.
        suite: The benchmarks to choose from.

    Returns:
        Whether no record missed its target.

    Raises:
        ConfigError: If the name or an option is invalid.
        HpcFlError: If ``json_file`` cannot be written, or a worker process fails.
    """
    from hpc_fl.bench.record import TITLES, Record, caption, header, print_records, write_records
    from hpc_fl.core.telemetry.track import say

    if name not in suite.benchmarks:
        raise ConfigError(
            f"bench: got {name!r}, expected one of {', '.join(suite.benchmarks)}. "
            f"{suite.others.format(name=name)}"
        )
    benchmark = suite.benchmarks[name]

    # Parse the options. Of two with one key the later wins, so the quick settings come first.
    if any("config" in declared for declared in benchmark.case_options.values()):
        # A configuration file is given as for ``hpc-fl train``.
        options = [option if "=" in option else f"config={option}" for option in options]
        files = [option for option in options if option.startswith("config=")]
        if len(files) > 1:
            raise ConfigError(f"{files[1]}: give only one configuration file; options are written key=value")
    presets = benchmark.quick.split() if quick else []
    pairs = [option.partition("=") for option in [*presets, *options]]
    if malformed := [key for key, sign, _ in pairs if not sign]:
        raise ConfigError(f"bench {name}: {malformed[0]!r}: options are written key=value")

    # A benchmark may print its records itself, with a function named ``show``.
    module = import_module(f"{suite.package}.{name}")
    show = getattr(module, "show", print_records)
    head = header(name)
    records = list[Record]()
    outputs = {key: Path(value) for key, _, value in pairs if key in _OUTPUT_OPTIONS and value}
    inputs = [value for key, _, value in pairs if key not in outputs and os.path.isfile(value)]  # noqa: PTH113
    for key, output in outputs.items():
        require_output(key, output, inputs)
    if json_file is not None:
        require_output("--json", json_file, inputs)
        # Fail now, not after the first case, if the file cannot be written.
        write_records(json_file, head, records)
    column_titles = f"\n{TITLES}" if show is print_records else ""
    print(caption(head), column_titles, flush=True)
    if quick:
        say(f"bench {name}: two minutes at most")
        say("The targets are set for the full size, so --quick checks none.")
    else:
        say(f"bench {name}: about {benchmark.minutes} minutes on 2 cores; --quick: two at most")

    for case_records in module.run({key: value for key, _, value in pairs}):
        # ``bar`` is a record's target, and ``holds`` says whether the target is met.
        measured = [
            replace(record, bar=None, holds=None) if quick and record.bar is not None else record
            for record in case_records
        ]
        show(measured)
        records += measured
        if json_file is not None:
            write_records(json_file, head, records)
    return all(record.holds is not False for record in records)
