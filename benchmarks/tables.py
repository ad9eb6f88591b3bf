"""``benchmarks.tables``: the time and memory of reading a table, against those of a smaller table."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np

from benchmarks import BenchmarkOptions
from benchmarks.tables_writers import write_table
from hpc_fl.bench.processes import resident, run_worker
from hpc_fl.bench.record import Record
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.data import as_local, notes_of
from hpc_fl.engine.assemble import read_data

GROWTH: Final = 4
TARGET: Final = 1.5 * GROWTH
"""The largest ratio for a table of ``GROWTH`` times the size. Quadratic cost would give 16."""
FORMATS: Final = dict.fromkeys(("csv", "parquet", "xlsx"))
_VISITS: Final = 8
_Table = dict[str, list[Any]]


def _measurements(rows: int, columns: int) -> _Table:
    values = np.random.default_rng(0).normal(size=(columns, rows)).round(2).tolist()
    return {f"gene{number}": column for number, column in enumerate(values)} | {"y": [0, 1] * (rows // 2)}


def _wide(columns: int) -> _Table:
    return _measurements(40, columns)


def _long(rows: int) -> _Table:
    """Return a clinical table: numbers, categories, missing values, SAS dates and amounts of money."""
    table = _measurements(rows - rows % 2, 3)
    numbers = range(len(table["y"]))
    return table | {
        "ward": [f"ward {row % 7}" for row in numbers],
        "dose": ["." if row % 10 == 0 else f"{row % 97}.5" for row in numbers],
        "admitted": [f"{1 + row % 28:02}MAR{1950 + row % 73}" for row in numbers],
        "cost": [f"${row * 7 % 99_991:,}.50" for row in numbers],
    }


def _repeated_ids(rows: int) -> _Table:
    table = _measurements(rows - rows % 2, 3)
    return table | {"patient_id": [f"P-{row // _VISITS:08x}" for row in range(len(table["y"]))]}


def _long_cell(length: int) -> _Table:
    """Return a table with one long note, among as many short notes as it has hundreds of characters."""
    table = _measurements(2 * max(10, length // 200), 3)
    return table | {"note": ["1 " * (length // 2), *(f"note {row}" for row in range(len(table["y"]) - 1))]}


SHAPES: Final[dict[str, tuple[Callable[[int], _Table], int, str]]] = {
    "wide": (_wide, 25_000, "columns"),
    "long": (_long, 400_000, "rows"),
    "ids": (_repeated_ids, 400_000, "rows with repeated ids"),
    "cell": (_long_cell, 900_000, "characters in one cell"),
}
"""Each shape's generator, its larger size, and what that size counts."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the growth of time and peak memory for each shape and format."""
    opts = BenchmarkOptions("tables", options)
    cases = {
        f"{shape}, {suffix}": (shape, suffix)
        for shape in opts.names("case", SHAPES)
        for suffix in opts.names("format", FORMATS)
    }
    for shape, suffix in track(cases):
        yield _compare(shape, suffix, opts.number("percent"))


def _compare(shape: str, suffix: str, percent: int) -> list[Record]:
    make_table, full_size, unit = SHAPES[shape]
    small = max(40, full_size * percent // 100 // GROWTH)
    with TemporaryDirectory() as folder:
        # Three tables: a tiny one for the warm-up, the small one, and the large one.
        warm_up, *paths = (
            str(write_table(Path(folder, f"{number}.{suffix}"), make_table(size)))
            for number, size in enumerate((40, small, GROWTH * small))
        )
        (small_seconds, small_peak), (seconds, peak) = (run_worker(measure, warm_up, path) for path in paths)

    case = f"{suffix}, {GROWTH * small:,} {unit}"
    baseline = f"{small:,}"
    return [
        Record.of(f"time, {case}", seconds, baseline, small_seconds, TARGET),
        Record.of(f"memory, {case}", peak, baseline, small_peak, TARGET, unit="MB"),
    ]


def measure(warm_up: str, path: str) -> tuple[float, float]:
    """Return the processor seconds and the growth of the peak memory in MB of reading ``path``."""
    _read(warm_up)
    before = resident()["VmHWM"]
    start = time.process_time()
    _read(path)
    # A small table may fit into memory that the warm-up has freed, so growth counts from 10 MB.
    return time.process_time() - start, max(10.0, (resident()["VmHWM"] - before) / 1e6)


def _read(path: str) -> None:
    """Read, check and preprocess a table, as ``hpc-fl data`` does."""
    loaded = read_data(make_config({"data": {"name": "files", "train": path, "prepare": "auto"}}))
    as_local(loaded)
    notes_of(loaded)
