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


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases, passing each case only the options that it declares."""
    benchmark = BENCHMARKS["scaling"]
    selection = {key: value for key, value in options.items() if key in benchmark.options}
    chosen = BenchmarkOptions("scaling", selection).names("case", CASES)
    declared = {name: benchmark.case_options[name] for name in chosen}
    # Reject an option that no selected case has, before anything is measured.
    accepted = {key: option for own in (benchmark.options, *declared.values()) for key, option in own.items()}
    BenchmarkOptions("scaling", options, accepted)
    records: list[Record] = []
    for name in chosen:
        given = {key: value for key, value in options.items() if key in declared[name]}
        for some in CASES[name](BenchmarkOptions(f"scaling case={name}", given, declared[name])):
            records += some
            yield some
    if path := options.get("figure"):
        from hpc_fl.bench.scaling.figure import draw  # with matplotlib

        draw(records, Path(path))
