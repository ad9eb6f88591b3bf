"""``hpc-fl bench scaling``: how time, bytes and memory grow with ranks, parties and parameters.

Each case can run alone (``case=parties``) within five minutes on 2 cores. ``replay``, ``real`` and
``sweep`` run only on request. See docs/benchmarks/scaling.md.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from hpc_fl.bench import BENCHMARKS, BenchmarkOptions
from hpc_fl.bench.record import Record
from hpc_fl.bench.scaling import buffers, growth, parties, ranks, real, replay, sweep, weak
from hpc_fl.config import Config
from hpc_fl.errors import ConfigError

Case = Callable[[BenchmarkOptions], Iterator[list[Record]]]
CASES: Final[dict[str, Case]] = {
    "weak": weak.run,
    "growth": growth.run,
    "parties": parties.run,
    "memory": buffers.memory,
    "size": buffers.size,
    "ranks": ranks.run,
    "replay": replay.run,
    "real": real.run,
    "sweep": sweep.run,
}
_PLOTTED_TOGETHER: Final = {"ranks", "replay"}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases, passing each case only the options that it declares.

    Raises :class:`ConfigError`, before anything is measured, for an option that no selected case uses.
    """
    benchmark = BENCHMARKS["scaling"]
    options = dict(options)
    selection = {key: value for key, value in options.items() if key in benchmark.options}
    chosen = BenchmarkOptions("scaling", selection).names("case", CASES)
    declared = {name: benchmark.case_options[name] for name in chosen}
    option_tables = (benchmark.options, *declared.values())
    accepted = {key: option for table in option_tables for key, option in table.items()}

    # The keys of a run's configuration, such as model or exchange.levels, belong to the sweep.
    keys = [key for key in options if key not in accepted and key.partition(".")[0] in Config.model_fields]
    settings = {key: options.pop(key) for key in keys}
    if "sweep" not in chosen and (unused := [*settings, *(options.keys() & {"config"})]):
        raise ConfigError(f"{unused[0]}: has no effect on case={','.join(chosen)}; use case=sweep")
    BenchmarkOptions("scaling", options, accepted)  # Raises for an option that no chosen case accepts.

    # Without the cases ranks and replay, figure= is another name for the sweep's option plot=.
    if options.get("figure") and not _PLOTTED_TOGETHER & set(chosen):
        if "sweep" not in chosen:
            raise ConfigError("figure: only the cases sweep, ranks and replay draw one; remove it")
        if options.get("plot"):
            raise ConfigError("figure, plot: the sweep draws one figure; give only one of the two")
        options["plot"] = options.pop("figure")

    records: list[Record] = []
    for name in chosen:
        given = {key: value for key, value in options.items() if key in declared[name]}
        opts = BenchmarkOptions(f"scaling case={name}", given, declared[name])
        batches = sweep.run(opts, settings) if name == "sweep" else CASES[name](opts)
        for batch in batches:
            records += batch
            yield batch
    if path := options.get("figure"):
        from hpc_fl.bench.scaling.figure import draw  # with matplotlib

        draw(records, Path(path))
