"""The accuracy of gossip on the digits example, compared with FedAvg and between gossip variants.

For each seed, cases with the same skew share the partition. The learning rate follows a cosine to 0, because
at a constant rate CHOCO's public copies never catch up with the noisy models. The consensus model is
evaluated after the last round. Quasi-global momentum updates once per round, so its decay is 0.5, not 0.9.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track

PARTIES: Final = 8
CORRECTED: Final = ("tracking", "quasi-global")
CORRECTED_MARGINS: Final = {"skewed-plain": -1.0, "skewed": None}
"""The margin of the better :data:`CORRECTED` method against each baseline. -1 requires a one-point lead."""


@dataclass(frozen=True)
class Comparison:
    """A training setup and its accuracy target.

    Attributes:
        title: The name in the records.
        settings: The overrides for ``hpc-fl train``.
        baseline: The key of the case to compare with, if any.
        margin: The percentage points by which this case may trail the baseline, or None for no target.
    """

    title: str
    settings: tuple[str, ...]
    baseline: str = ""
    margin: float | None = None


def _ring(alpha: float, *settings: str) -> tuple[str, ...]:
    return (f"partition.alpha={alpha}", "exchange.topology=ring", *settings)


_ALPHA: Final = "partition.alpha=0.5"
_IID: Final = "partition=shuffle"
_EXPONENTIAL: Final = "exchange.topology=exponential"
_NO_MOMENTUM: Final = "training.optimizer.momentum=0.0"
_TRACKING: Final = "strategy=gradient_tracking"
_QUASI_GLOBAL: Final = "strategy={name: quasi_global, decay: 0.5}"
_CHOCO: Final = "exchange.gossip.method=choco"
_ONE_SCALE: Final = "exchange.codec={name: onebit, block: null}"
_TOPK: Final = "exchange.codec={{name: topk, ratio: {}}}"

CASES: Final[Mapping[str, Comparison]] = {
    "fedavg": Comparison("Dirichlet 0.5, FedAvg", (_ALPHA,)),
    "fedavg-equal": Comparison(
        "Dirichlet 0.5, FedAvg, equal weights", (_ALPHA, "strategy.weighting=equal"), "fedavg"
    ),
    "ring": Comparison("Dirichlet 0.5, ring", _ring(0.5), "fedavg", 3.0),
    "exponential": Comparison("Dirichlet 0.5, exponential", (_ALPHA, _EXPONENTIAL), "fedavg", 1.0),
    "iid-fedavg": Comparison("iid, FedAvg", (_IID,)),
    "iid-exponential": Comparison("iid, exponential", (_IID, _EXPONENTIAL), "iid-fedavg", 0.5),
    "skewed": Comparison("Dirichlet 0.1, ring", _ring(0.1)),
    "skewed-plain": Comparison("Dirichlet 0.1, ring, no momentum", _ring(0.1, _NO_MOMENTUM), "skewed"),
    "tracking": Comparison("Dirichlet 0.1, gradient tracking", _ring(0.1, _NO_MOMENTUM, _TRACKING), "skewed"),
    "quasi-global": Comparison(
        "Dirichlet 0.1, quasi-global momentum", _ring(0.1, _NO_MOMENTUM, _QUASI_GLOBAL), "skewed"
    ),
    "choco-topk5": Comparison("ring, CHOCO top-k 5%", _ring(0.5, _TOPK.format(0.05), _CHOCO), "ring", 1.5),
    "choco-topk1": Comparison("ring, CHOCO top-k 1%", _ring(0.5, _TOPK.format(0.01), _CHOCO), "ring"),
    "choco-sign": Comparison("ring, CHOCO sign", _ring(0.5, _ONE_SCALE, _CHOCO), "ring"),
}


def records_of(cases: Sequence[str], runs: Runs, jobs: int) -> Iterator[list[Record]]:
    """Train the cases and their baselines, ``jobs`` runs at a time, and yield a record per comparison."""
    # Each case after its baseline, if it has one, and none twice.
    needed = dict.fromkeys(other for name in cases for other in (CASES[name].baseline, name) if other)
    results: dict[str, list[dict[str, Any]]] = {}
    for name, by_seed in _run(list(needed), runs, jobs):
        results[name] = by_seed
        case = CASES[name]
        if case.baseline and name in cases:
            reference = CASES[case.baseline].title, results[case.baseline]
            yield [runs.compared(f"{case.title}, {runs.rounds} rounds", by_seed, reference, case.margin)]

    if {*CORRECTED_MARGINS, *CORRECTED} <= results.keys():
        best = max(CORRECTED, key=lambda name: sum(run["accuracy"] for run in results[name]))
        for plain, margin in CORRECTED_MARGINS.items():
            reference = CASES[plain].title, results[plain]
            suffix = f"the better one, against {CASES[plain].title.rpartition(', ')[2]}"
            title = f"{CASES[best].title}, {runs.rounds} rounds, {suffix}"
            yield [runs.compared(title, results[best], reference, margin)]


def _run(names: Sequence[str], runs: Runs, jobs: int) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Train each case once per seed in a thread pool, and yield (name, results) in the order of ``names``."""
    fixed = (
        f"parties={PARTIES}",
        f"training.schedule={{name: CosineAnnealingLR, T_max: {runs.rounds}}}",
        f"evaluate.every={runs.rounds}",
        "checkpoint.every=null",
        f"comm.threads={max(1, len(os.sched_getaffinity(0)) // (jobs * runs.ranks))}",
    )
    pool = ThreadPoolExecutor(jobs)
    try:
        pending = {}
        for name in names:
            futures = [pool.submit(runs.run, seed, *fixed, *CASES[name].settings) for seed in runs.seeds]
            pending[f"digits: {name}"] = name, futures
        for name, futures in track(pending):
            yield name, [future.result() for future in futures]
    finally:
        pool.shutdown(cancel_futures=True)  # Start no further run after an interrupt.
