"""The panel's rows: fixed runs, each of which is paired with the release's run of the same seed.

Each run under 1-bit is also paired with its dense run, to check that a ruined run has warned, and that a
row has no more healthy runs that warn of noise than in the release.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Final

import numpy as np

from benchmarks import BenchmarkOptions
from benchmarks.compression import in_processes, standard_error
from benchmarks.compression.tasks import DENSE, RANKS, TASKS, Case, Run, train_case
from benchmarks.panel.stored import Recording
from benchmarks.panel.verdicts import Gap
from hpc_fl.bench.record import Record

ROWS: Final = {
    "factors": Case("factors", 40, "fedavg", "Adam", DENSE),
    "pooled": Case("pooled", 40, "fedavg", "Adam", DENSE),
    "physical": Case("physical", 40, "fedavg", "Adam", DENSE),
    "siren": Case("siren", 40, "fedavg", "Adam", DENSE),
    "surrogate": Case("surrogate", 40, "fedavg", "Adam", DENSE),
    "short": Case("surrogate", 3, "fedavg", "Adam", DENSE),
    "normed": Case("normed", 25, "fedavg", "SGD", DENSE),
    "adapters": Case("adapters", 40, "fedavg", "Adam", DENSE),
    "raw": Case("raw", 40, "fedavg", "Adam", DENSE),
    "separable": Case("separable", 40, "fedavg", "Adam", DENSE),
    "table": Case("table", 40, "fedavg", "Adam", DENSE),
    "regression_adam": Case("regression", 120, "fedavg", "Adam", DENSE),
    "regression_fedavgm": Case("regression", 120, "fedavgm", "SGD", DENSE),
    "regression_fedadam": Case("regression", 120, "fedadam", "SGD", DENSE),
    "fashion": Case("fashion", 120, "fedavg", "SGD", DENSE),
    "diloco_5": Case("fashion", 30, "diloco", "Adam", DENSE),
    "diloco_30": Case("fashion", 30, "diloco", "Adam", DENSE, steps=30),
    "diloco_watched": Case("fashion", 30, "diloco", "Adam", DENSE, is_watched=True),
    "diloco_long": Case("fashion", 120, "diloco", "Adam", DENSE),
    "diloco_language": Case("characters", 24, "diloco", "Adam", DENSE, steps=15),
}
"""The dense case of each row."""

# A row may be worse than the release by two standard errors, within these bounds. The upper bound keeps one
# ruined seed from excusing itself by the spread that it causes.
_ALLOWED_POINTS: Final = (1.0, 3.0)
_ALLOWED_LOSS: Final = (0.05, 0.25)


def cases_of(rows: Sequence[str], codecs: Sequence[str]) -> dict[str, Case]:
    """Return the cases of ``rows`` by title. Each row's dense case comes first."""
    return {f"{row}, {codec}": ROWS[row]._replace(codec=codec) for row in rows for codec in (DENSE, *codecs)}


def run_rows(
    cases: Mapping[str, Case],
    opts: BenchmarkOptions,
    release: str,
    released: Mapping[str, Sequence[float]],
    recording: Recording,
    released_false_warnings: Mapping[str, int],
) -> Iterator[list[Record]]:
    """Train the cases, and yield the records of each as it finishes. ``released`` may be empty."""
    seeds = opts.numbers("seeds", 0)
    dense: Sequence[Run] = ()
    for title, runs in in_processes(train_case, cases, opts):
        scores = [run.score for run in runs]
        recording.add_row(title, dict(zip(seeds, scores, strict=True)))
        by_accuracy = TASKS[cases[title].task].by_accuracy
        if released:
            yield [compare_scores(title, scores, release, released[title], by_accuracy=by_accuracy)]
        if cases[title].codec == DENSE:
            dense = runs
        elif cases[title].codec == "onebit":
            _, false = _wrong_warnings(runs, dense, by_accuracy=by_accuracy)
            recording.add_false_warnings(title, false)
            allowed_false = released_false_warnings.get(title, 0)
            yield [check_warnings(title, runs, dense, by_accuracy=by_accuracy, allowed_false=allowed_false)]


def compare_scores(
    title: str, scores: Sequence[float], baseline: str, expected: Sequence[float], *, by_accuracy: bool
) -> Record:
    """Compare accuracies in per cent, or losses, with the ``expected`` ones of the same seeds."""
    if by_accuracy:
        changes = np.subtract(scores, expected)
        error = standard_error(changes)
        allowed = float(np.clip(np.nan_to_num(2 * error), *_ALLOWED_POINTS))
        title += f": {changes.mean():+.1f} ± {error:.1f} points"
        return Record.accuracy(title, fmean(scores), baseline, fmean(expected), allowed, ranks=RANKS)
    ratios = np.divide(scores, expected)
    error = standard_error(ratios)
    allowed = float(np.clip(np.nan_to_num(2 * error), *_ALLOWED_LOSS))
    title += f": {ratios.mean():.2f} ± {error:.2f} times the loss"
    return Record.of(title, fmean(scores), baseline, fmean(expected), 1 + allowed, unit="loss", ranks=RANKS)


def _wrong_warnings(runs: Sequence[Run], dense: Sequence[Run], *, by_accuracy: bool) -> tuple[int, int]:
    """Return the numbers of missing warnings and of false ones.

    A ruined run, which is far worse than its dense one, must have warned. A healthy run, which is as good as
    its dense one, must not have warned of noise.
    """
    missing = 0
    false = 0
    for run, reference in zip(runs, dense, strict=True):
        lost_points = reference.score - run.score if by_accuracy else 0.0
        gap = Gap(run.loss / reference.loss, lost_points)
        if gap.is_ruined:
            missing += not run.warns
        elif gap.is_healthy:
            false += run.warns_of_noise
    return missing, false


def check_warnings(
    title: str, runs: Sequence[Run], dense: Sequence[Run], *, by_accuracy: bool, allowed_false: int = 0
) -> Record:
    """Compare runs with dense ones. Only a missing warning fails, or over ``allowed_false`` false ones."""
    missing, false = _wrong_warnings(runs, dense, by_accuracy=by_accuracy)
    scores = [run.score for run in runs]
    record = compare_scores(title, scores, "dense", [run.score for run in dense], by_accuracy=by_accuracy)
    notes = [record.case, f"{sum(run.warns for run in runs)} of {len(runs)} warn"]
    if noise := [run.noise for run in runs if run.noise is not None]:
        notes.append(f"noise {min(noise):.0%} to {max(noise):.0%}")
    if missing or false:
        notes.append(f"{missing} missing and {false} false warnings")
    if false and allowed_false:
        notes.append(f"the baseline has {allowed_false} false")
    return replace(record, case=", ".join(notes), bar=None, holds=not missing and false <= allowed_false)
