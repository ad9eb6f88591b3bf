"""``hpc-fl bench panel``: whether compression's defaults are as accurate as in the last release.

Each run is paired with the stored run of the same seed. Each run under 1-bit is also paired with its dense
run, to check that a ruined run has warned, and that a healthy run has not warned of noise.
"""

import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.compression import in_processes, standard_error
from hpc_fl.bench.compression.tasks import CODECS, DENSE, RANKS, TASKS, Case, Run, train_case
from hpc_fl.bench.record import Record, hardware
from hpc_fl.errors import ConfigError

RELEASED: Final = Path(__file__).with_name("panel.json")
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

# Against its dense run, a run is ruined beyond either of two limits, and healthy within both of the others.
_RUINED_POINTS: Final = 5.0
_RUINED_LOSS: Final = 2.5
_HEALTHY_POINTS: Final = 1.0
_HEALTHY_LOSS: Final = 1.1


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Train the selected rows, and yield the records of each codec as it finishes."""
    cores = len(os.sched_getaffinity(0))
    opts = BenchmarkOptions("panel", options, rows=",".join(ROWS), baseline=str(RELEASED), jobs=str(cores))
    seeds = opts.numbers("seeds", 0)
    cases = {
        f"{row}, {codec}": ROWS[row]._replace(codec=codec)
        for row in opts.names("rows", ROWS)
        for codec in (DENSE, *opts.names("codecs", CODECS))
    }
    release, baseline = _read_baseline(opts["baseline"], list(cases), seeds)
    recorded: dict[str, Any] = {"release": version("hpc_fl"), "hardware": hardware(), "scores": {}}
    _write(opts["record"], recorded)
    dense: Sequence[Run] = ()
    for title, runs in in_processes(train_case, cases, opts):
        scores = [one.score for one in runs]
        recorded["scores"][title] = dict(zip(seeds, scores, strict=True))
        _write(opts["record"], recorded)
        by_accuracy = TASKS[cases[title].task].by_accuracy
        if baseline:
            yield [compare_scores(title, scores, release, baseline[title], by_accuracy=by_accuracy)]
        if cases[title].codec == DENSE:
            dense = runs
        elif cases[title].codec == "onebit":
            yield [check_warnings(title, runs, dense, by_accuracy=by_accuracy)]


def compare_scores(
    title: str, found: Sequence[float], baseline: str, expected: Sequence[float], *, by_accuracy: bool
) -> Record:
    """Compare accuracies in per cent, or losses, with the ``expected`` ones of the same seeds."""
    if by_accuracy:
        changes = np.subtract(found, expected)
        error = standard_error(changes)
        allowed = float(np.clip(np.nan_to_num(2 * error), *_ALLOWED_POINTS))
        title += f": {changes.mean():+.1f} ± {error:.1f} points"
        return Record.accuracy(title, fmean(found), baseline, fmean(expected), allowed, ranks=RANKS)
    ratios = np.divide(found, expected)
    error = standard_error(ratios)
    allowed = float(np.clip(np.nan_to_num(2 * error), *_ALLOWED_LOSS))
    title += f": {ratios.mean():.2f} ± {error:.2f} times the loss"
    return Record.of(title, fmean(found), baseline, fmean(expected), 1 + allowed, unit="loss", ranks=RANKS)


def check_warnings(title: str, runs: Sequence[Run], dense: Sequence[Run], *, by_accuracy: bool) -> Record:
    """Compare runs with their dense ones. Only a missing warning or a false one fails."""
    missing = 0
    false = 0
    for one, reference in zip(runs, dense, strict=True):
        points = reference.score - one.score if by_accuracy else 0.0
        if not (points <= _RUINED_POINTS and one.loss <= _RUINED_LOSS * reference.loss):  # also for NaN
            missing += not one.warns
        elif points <= _HEALTHY_POINTS and one.loss <= _HEALTHY_LOSS * reference.loss:
            false += one.warns_of_noise
    scores = [one.score for one in runs]
    record = compare_scores(title, scores, "dense", [one.score for one in dense], by_accuracy=by_accuracy)
    notes = [record.case, f"{sum(one.warns for one in runs)} of {len(runs)} warn"]
    if noise := [one.noise for one in runs if one.noise is not None]:
        notes.append(f"noise {min(noise):.0%} to {max(noise):.0%}")
    if missing or false:
        notes.append(f"{missing} missing and {false} false warnings")
    return replace(record, case=", ".join(notes), bar=None, holds=not (missing or false))


def _read_baseline(
    path: str, titles: Sequence[str], seeds: Sequence[int]
) -> tuple[str, dict[str, list[float]]]:
    """Return the release that wrote a file, and its scores by title. Without a path, there are none."""
    if not path:
        return "", {}
    advice = "Write the file with record=FILE, or compare with no release by an empty baseline=."
    try:
        stored = json.loads(Path(path).read_text())
        scores = {title: [stored["scores"][title][str(seed)] for seed in seeds] for title in titles}
        return stored["release"], scores
    except KeyError as error:
        raise ConfigError(f"baseline: {path} lacks the row or seed {error}. {advice}") from error
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"baseline: {path} cannot be read ({error}). {advice}") from error


def _write(path: str, recorded: dict[str, Any]) -> None:
    if not path:
        return
    try:
        Path(path).write_text(json.dumps(recorded, indent=1) + "\n")
    except OSError as error:
        raise ConfigError(f"record: {path} cannot be written ({error.strerror})") from error
