"""``hpc-fl bench compression``: what 1-bit and top-k cost each strategy, when all else has its default.

Each compressed run is paired with the dense run of the same seed, which has the same partition, initial model
and batches. A run that misses its margin passes only if it warns at its start, but 1-bit and ``qtopk`` must
not miss at all under the four main strategies.
"""

import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import product
from math import nan, sqrt
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.compression.tasks import CODECS, DENSE, RANKS, TASKS, Case, final_score
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track
from hpc_fl.strategies.specs import SPECS as STRATEGIES

_MAIN_STRATEGIES: Final = ("fedavg", "fedavgm", "fedadam", "diloco")
_MAIN_MARGINS: Final = {"onebit": 1.5, "qtopk": 2.0}
_MARGIN: Final = 3.0
_LONG_RUN: Final = 120
"""In fewer rounds, ``qtopk`` has the general margin."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Train all selected cases, and yield the record of each as it finishes."""
    opts = BenchmarkOptions("compression", options, jobs=str(len(os.sched_getaffinity(0))))
    seeds, fashion = opts.numbers("seeds", 0), Path(opts["fashion"])
    grid = product(
        opts.names("tasks", TASKS),
        opts.numbers("rounds"),
        opts.names("strategies", STRATEGIES),
        opts.names("optimizers", TASKS["fashion"].rates),
        (DENSE, *opts.names("codecs", CODECS)),
    )
    # Only the main strategies run on the tasks that are judged by their loss. FedSGD has no local optimiser.
    cases = [
        case
        for case in map(Case._make, grid)
        if (TASKS[case.task].by_accuracy or case.strategy in _MAIN_STRATEGIES)
        and (case.strategy, case.optimizer) != ("fedsgd", "Adam")
    ]
    for case in cases:
        case.config(0)  # Reject an invalid case before any run.
    pool, scores = ProcessPoolExecutor(opts.number("jobs"), get_context("spawn")), dict[Case, list[float]]()
    try:
        pending = {
            _title(case): (case, [pool.submit(final_score, case, seed, fashion) for seed in seeds])
            for case in cases
        }
        for case, runs in track(pending):
            scores[case] = [one.result() for one in runs]
            if case.codec != DENSE:
                yield [compare(case, scores[case], scores[case._replace(codec=DENSE)])]
    finally:
        pool.shutdown(cancel_futures=True)  # Start no further run after an interrupt.


def compare(case: Case, found: Sequence[float], dense: Sequence[float]) -> Record:
    """Compare a case's scores with the dense scores of the same seeds."""
    title, warns = _title(case), case.warns()
    if not TASKS[case.task].by_accuracy:
        ratios = np.divide(found, dense)
        title += f": {ratios.mean():.2f} ± {_standard_error(ratios):.2f} times the loss" + ", warns" * warns
        most = {"qtopk": 2.0, "topk": None if case.strategy == "fedadam" else 4.0}.get(case.codec)
        return Record.of(title, fmean(found), "dense", fmean(dense), most, unit="loss", ranks=RANKS)
    is_main = case.codec in _MAIN_MARGINS and case.strategy in _MAIN_STRATEGIES
    changes = np.subtract(found, dense)
    title += f": {changes.mean():+.1f} ± {_standard_error(changes):.1f} points" + ", warns" * warns
    is_short = case.codec == "qtopk" and case.rounds < _LONG_RUN
    margin = _MAIN_MARGINS[case.codec] if is_main and not is_short else _MARGIN
    record = Record.accuracy(title, fmean(found), "dense", fmean(dense), margin, ranks=RANKS)
    return replace(record, holds=True) if warns and not is_main else record


def _standard_error(values: np.typing.NDArray[np.float64]) -> float:
    return float(values.std(ddof=1)) / sqrt(len(values)) if len(values) > 1 else nan


def _title(case: Case) -> str:
    return f"{case.task}, {case.rounds} rounds, {case.strategy}, {case.optimizer}, {case.codec}"
