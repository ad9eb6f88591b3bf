"""``benchmarks.compression``: what 1-bit and top-k cost each strategy, when all else has its default.

Each compressed run is paired with the dense run of the same seed, which has the same partition, initial model
and batches. A run that misses its margin passes only if it warns at its start, but 1-bit and ``qtopk`` must
not miss at all under the four main strategies.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import product, starmap
from math import nan, sqrt
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np

from benchmarks import BenchmarkOptions
from benchmarks.compression.tasks import CODECS, DENSE, TASKS, Case, score_and_alarm
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError
from hpc_fl.strategies.specs import SPECS as STRATEGIES

_MAIN_STRATEGIES: Final = ("fedavg", "fedavgm", "fedadam", "diloco")
_MAIN_MARGINS: Final = {"onebit": {"SGD": 1.0, "Adam": 2.0}, "qtopk": {"SGD": 2.0, "Adam": 2.0}}
_PRETRAINED_MARGINS: Final = {"onebit": 1.5}
_MARGIN: Final = 3.0
_LONG_RUN: Final = 120
"""In fewer rounds, ``qtopk`` has the general margin."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Train all selected cases, and yield the record of each as it finishes."""
    opts = BenchmarkOptions("compression", options, jobs=str(len(os.sched_getaffinity(0))))
    grid = product(
        opts.names("tasks", TASKS),
        opts.numbers("rounds"),
        opts.names("strategies", STRATEGIES),
        opts.names("optimizers", TASKS["fashion"].rates),
        # The dense and the unrotated runs come first, because later ones are compared with them.
        (DENSE, *sorted(opts.names("codecs", CODECS), key=lambda name: name != "unrotated")),
        opts.numbers("ranks", 2),
        [opts.number("nodes")],
        opts.numbers("steps") or [None],
    )

    # Only the main strategies run on the tasks that are judged by their loss. FedSGD has no local optimiser.
    cases = [
        case
        for case in starmap(Case, grid)
        if (TASKS[case.task].by_accuracy or case.strategy in _MAIN_STRATEGIES)
        and (case.strategy, case.optimizer) != ("fedsgd", "Adam")
        and case.optimizer in TASKS[case.task].rates
    ]
    for case in cases:
        case.config(0)  # Reject an invalid case before any run.
        if case.ranks % case.nodes:
            raise ConfigError(f"nodes: got {case.nodes}, expected a divisor of the {case.ranks} ranks")

    by_title = {_title(case): case for case in cases}
    scores: dict[Case, list[float]] = {}
    for title, runs in in_processes(score_and_alarm, by_title, opts):
        case = by_title[title]
        seed_scores, alarms = zip(*runs, strict=True)
        scores[case] = list(seed_scores)
        if case.codec != DENSE:
            yield [compare(case, seed_scores, scores[case._replace(codec=DENSE)], sum(alarms))]
        if case.codec == "onebit" and (unrotated := scores.get(case._replace(codec="unrotated"))):
            yield [compare_with_unrotated(case, seed_scores, unrotated)]


def in_processes[T](
    train: Callable[[Case, int, Path], T], cases: Mapping[str, Case], opts: BenchmarkOptions
) -> Iterator[tuple[str, list[T]]]:
    """Train the cases with each of the ``seeds`` in ``jobs`` processes. Yield titles and results in order."""
    seeds = opts.numbers("seeds", 0)
    with process_pool(opts) as pool:
        pending = {
            title: (title, [pool.submit(train, case, seed, Path(opts["fashion"])) for seed in seeds])
            for title, case in cases.items()
        }
        for title, futures in track(pending):
            yield title, [future.result() for future in futures]


@contextmanager
def process_pool(opts: BenchmarkOptions) -> Iterator[ProcessPoolExecutor]:
    """Yield a pool of ``jobs`` processes, which starts no further run after an error or an interrupt."""
    pool = ProcessPoolExecutor(opts.number("jobs"), get_context("spawn"))
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def compare(case: Case, scores: Sequence[float], dense: Sequence[float], alarms: int = 0) -> Record:
    """Compare a case's ``scores`` with the dense ones of the same seeds.

    ``alarms`` is the number of runs in which the guard against oscillation had to act.
    """
    task = TASKS[case.task]
    title = _title(case)
    warns = case.warns()
    is_main = case.codec in _MAIN_MARGINS and case.strategy in _MAIN_STRATEGIES
    notes = ", warns" if warns else ""
    if alarms:
        notes += f", the guard acts in {alarms}"

    if task.by_accuracy:
        changes = np.subtract(scores, dense)
        title += f": {changes.mean():+.1f} ± {standard_error(changes):.1f} points{notes}"
        is_short = case.codec == "qtopk" and case.rounds < _LONG_RUN
        margin = _MAIN_MARGINS[case.codec][case.optimizer] if is_main and not is_short else _MARGIN
        allowed = _PRETRAINED_MARGINS.get(case.codec) if task.is_pretrained else margin
        record = Record.accuracy(title, fmean(scores), "dense", fmean(dense), allowed, ranks=case.ranks)
    else:
        ratios = np.divide(scores, dense)
        title += f": {ratios.mean():.2f} ± {standard_error(ratios):.2f} times the loss{notes}"
        topk_target = None if case.strategy == "fedadam" else 4.0
        target = {"onebit": 2.0, "qtopk": 2.0, "topk": topk_target}.get(case.codec)
        record = Record.of(title, fmean(scores), "dense", fmean(dense), target, unit="loss", ranks=case.ranks)

    # Whatever the score, 1-bit fails if a main strategy needed the guard, and other cases pass if they warned
    # the user at their start.
    if alarms and is_main and case.codec == "onebit":
        return replace(record, holds=False)
    if warns and task.by_accuracy and not is_main:
        return replace(record, holds=True)
    return record


def compare_with_unrotated(case: Case, scores: Sequence[float], unrotated: Sequence[float]) -> Record:
    """Compare 1-bit's scores with those of plain blocks. They may be worse by two standard errors."""
    by_accuracy = TASKS[case.task].by_accuracy
    worse_by = np.subtract(unrotated, scores) if by_accuracy else np.subtract(scores, unrotated)
    allowed = float(np.nan_to_num(2 * standard_error(worse_by)))  # 0 with a single seed
    unit = "%" if by_accuracy else "loss"
    more = {"holds": bool(worse_by.mean() <= allowed), "unit": unit, "ranks": case.ranks}
    return Record.of(_title(case), fmean(scores), "unrotated", fmean(unrotated), None, **more)


def standard_error(values: np.typing.NDArray[np.float64]) -> float:
    """Return the standard error of the mean, or NaN for a single value."""
    return float(values.std(ddof=1)) / sqrt(len(values)) if len(values) > 1 else nan


def _title(case: Case) -> str:
    ranks = f"{case.ranks} ranks"
    if case.nodes > 1:
        ranks += f" on {case.nodes} nodes"
    rounds = f"{case.rounds} rounds"
    if case.steps:
        rounds += f" of {case.steps} steps"
    return f"{case.task}, {ranks}, {rounds}, {case.strategy}, {case.optimizer}, {case.codec}"
