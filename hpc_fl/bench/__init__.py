"""Benchmarks: each number beside a yardstick measured in the same run."""

from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Final

from hpc_fl.errors import ConfigError
from hpc_fl.telemetry.track import say

BENCHMARKS: Final[Mapping[str, tuple[float, str]]] = {
    "kernels": (1, "n=2e6 times=3"),
    "collectives": (6, "where=local n=1e6 p=2 times=3 warmup=3"),
    "gossip": (17, "where=digits,small case=ring seeds=0 rounds=20"),
    "round": (4, "shape=lr,mlp rounds=50"),
    "accuracy": (3, "case=digits seeds=0 ranks=2"),
    "convergence": (6, "codec=onebit seeds=0 rounds=20"),
    "strategies": (40, "strategy=scaffold skew=0.1 seeds=0 rounds=20"),
    "pace": (5, "seeds=0"),
    "language": (40, "case=quality rounds=3 seeds=0"),
    "prox": (12, "rounds=10 seeds=0"),
    "robust": (10, "alpha=100 rounds=10 lie=inner_product"),
    "secure": (2, "times=3"),
    "dp_sgd": (8, "epochs=10 batches=6 lr=2,4 tuning=2 seeds=10 times=5"),
    "privacy_audit": (2, "case=dp_sgd/poisson/synchronous,party/central"),
    "step": (9, "case=mlp,latency times=3"),
    "parallel": (8, "case=piece,chain times=3"),
    "startup": (2, "ranks=2 times=1"),
    "predict": (4, "points=4:20mbit times=1"),
    "memory": (8, "executor=loop ranks=1 times=1 features=512"),
    "preempt": (4, "times=6"),
    "scaling": (12, "case=parties rounds=5"),
}
"""Modules of this folder: the minutes that each takes on 2 cores, and the options of a quick look, which
takes two at most.

Each has a function ``run(options)`` that yields lists of records, each as soon as it is measured, and raises
:class:`ConfigError` for options that cannot be; docs/benchmarks says what they mean. Where there is
``show(records)``, it prints them in place of the usual lines.
"""


class BenchmarkOptions(dict[str, str]):
    """The options of a benchmark: those given as ``key=value``, and defaults for the others."""

    def __init__(self, benchmark: str, given: Mapping[str, str], usual: str, **more: str) -> None:
        """The defaults are those of ``usual``, as on a command line, and ``more``.

        Raises :class:`ConfigError` for an option that has none.
        """
        default = dict(word.split("=", 1) for word in usual.split()) | more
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

    if name not in BENCHMARKS:
        raise ConfigError(f"bench: got {name!r}, expected one of {', '.join(BENCHMARKS)}")
    minutes, few = BENCHMARKS[name]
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
