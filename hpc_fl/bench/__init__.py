"""Benchmarks: each number beside a yardstick measured in the same run."""

from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path

from hpc_fl.bench.catalog import BENCHMARKS, Options
from hpc_fl.errors import ConfigError

__all__ = ["BENCHMARKS", "BenchmarkOptions", "run_benchmark"]


class BenchmarkOptions(dict[str, str]):
    """The options of a benchmark: those given as ``key=value``, and defaults for the others."""

    def __init__(
        self, benchmark: str, given: Mapping[str, str], declared: Options | None = None, **computed: str
    ) -> None:
        """Fill in the defaults.

        Args:
            benchmark: The benchmark's name.
            given: The options from the command line.
            declared: The accepted options. By default, those of ``BENCHMARKS[benchmark]``.
            **computed: The defaults of the options that are declared with None.

        Raises:
            ConfigError: If ``given`` has an option that is not declared.
        """
        declared = BENCHMARKS[benchmark].options if declared is None else declared
        default = {key: computed[key] if value is None else value for key, (value, _) in declared.items()}
        if unknown := sorted(given.keys() - default):
            raise ConfigError(f"bench {benchmark}: got {unknown[0]!r}, expected {', '.join(default)}")
        super().__init__({**default, **given})

    def names(self, key: str, known: Mapping[str, object]) -> tuple[str, ...]:
        """Names of ``known`` with commas between them. Raises :class:`ConfigError` for another."""
        found = tuple(filter(None, self[key].split(",")))
        if bad := [name for name in found if name not in known]:
            raise ConfigError(f"{key}: got {bad[0]!r}, expected of {', '.join(known)}")
        return found

    def numbers(self, key: str, least: int = 1) -> tuple[int, ...]:
        """Numbers with commas between them; 25e6 is one. Raises :class:`ConfigError` below ``least``."""
        try:
            found = tuple(int(float(word)) for word in self[key].split(",") if word)
        except ValueError:
            found = (least - 1,)
        if any(number < least for number in found):
            raise ConfigError(f"{key}: got {self[key]!r}, expected numbers from {least} on")
        return found

    def number(self, key: str, least: int = 1) -> int:
        """A single number. Raises :class:`ConfigError` as :meth:`numbers` does."""
        if len(found := self.numbers(key, least)) != 1:
            raise ConfigError(f"{key}: got {self[key]!r}, expected a number from {least} on")
        return found[0]


def run_benchmark(name: str, options: Sequence[str], json_file: Path | None, *, quick: bool = False) -> bool:
    """Runs the benchmark; whether every bar holds.

    What is measured is printed, and written to ``json_file``, at once: it is kept, whatever ends the run.
    ``quick``: a look of two minutes at most, where ``options`` do not ask for more.
    """
    from hpc_fl.bench.record import TITLES, Record, caption, header, print_records, write_records
    from hpc_fl.telemetry.track import say

    if name not in BENCHMARKS:
        raise ConfigError(f"bench: got {name!r}, expected one of {', '.join(BENCHMARKS)}")
    minutes, few = BENCHMARKS[name].minutes, BENCHMARKS[name].quick
    pairs = [option.partition("=") for option in [*(few.split() if quick else ()), *options]]
    if bad := [key for key, sign, _ in pairs if not sign]:
        raise ConfigError(f"bench {name}: {bad[0]!r}: options are written key=value")
    module = import_module(f"hpc_fl.bench.{name}")
    show = getattr(module, "show", print_records)
    first, records = header(name), list[Record]()
    if json_file is not None:
        # A file that cannot be written is an error now, and not in a quarter of an hour.
        write_records(json_file, first, records)
    print(caption(first), "" if show is not print_records else f"\n{TITLES}", flush=True)
    usual = "two minutes at most" if quick else f"about {minutes} minutes on 2 cores; --quick: two at most"
    say(f"bench {name}: {usual}")
    for found in module.run({key: value for key, _, value in pairs}):
        show(found)
        records += found
        if json_file is not None:
            write_records(json_file, first, records)
    return all(record.holds is not False for record in records)
