"""The tables that ``hpc-fl compare`` writes: the summary, the runs and their curves."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import isnan
from pathlib import Path
from typing import Final

from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.spreadsheets import escape_formula, write_csv
from hpc_fl.core.telemetry.totals import inexact_keys, metric_values
from hpc_fl.engine.report.folder import RunRecords
from hpc_fl.engine.report.groups import (
    AT_BEST_ROUND,
    MEASURES,
    RunGroup,
    first_reaching,
    mean_and_spread,
    metric_names,
    metrics_of,
    setting_keys,
)
from hpc_fl.engine.report.history import with_costs
from hpc_fl.engine.report.resolved import resolved_values
from hpc_fl.engine.report.summary import Summary, scores_of, unknown_to_latex
from hpc_fl.engine.report.warned import warnings_of
from hpc_fl.errors import ConfigError, few

SUMMARY_SUFFIXES: Final = (".csv", ".md", ".tex")
_COSTS: Final = ("training_bytes", "evaluation_bytes", "seconds")
_TARGET_COSTS: Final = ("rounds_to", "bytes_to", "seconds_to", "training_bytes_to")
"""The fields of ``Cost`` at the round that reaches a target."""
_MARKS: Final = ("sampled", "estimated")
"""The columns that list a row's inexact scores."""
_CURVES: Final = (
    "train_loss", "accuracy", "loss", "model_accuracy", "model_loss", "own_accuracy", "own_loss", "auroc",
    "bits_per_byte", "consensus_distance", "validation_accuracy", "validation_loss",
)  # fmt: skip

_Row = dict[str, object]

logger = logging.getLogger(__name__)


def write_summary(groups: Sequence[RunGroup], target: float | None, path: Path) -> None:
    """Write one row per group, in the format of the path's suffix, one of :data:`SUMMARY_SUFFIXES`."""
    suffix = path.suffix.lower()
    if suffix == ".csv":
        rows = [_group_row(number, groups, target) for number in range(len(groups))]
        _write(path, list(rows[0]), rows)
        return
    summary = Summary.of(groups, target)
    text = summary.markdown() if suffix == ".md" else summary.latex()
    if suffix == ".tex" and (unknown := unknown_to_latex(text)):
        logger.warning(
            "--summary: %s has %s, which pdflatex may not know; replace them there, or use XeLaTeX with a "
            "font that has them",
            path,
            few(unknown),
        )
    try:
        replace_durably(path, text.encode())
    except OSError as error:
        raise ConfigError(f"--summary: {path} cannot be written ({error.strerror})") from error


def _group_row(number: int, groups: Sequence[RunGroup], target: float | None) -> _Row:
    """Return a group's settings, and the mean and the sample standard deviation of each measure."""
    group = groups[number]
    row: _Row = {"group": number}
    row |= {key: group.shown(key) for key in setting_keys(groups)}
    row |= {f"auto:{key}": value for key, value in group.resolved.items()}
    row |= {"seeds": group.seeds, "runs": len(group.runs)}

    scores = scores_of(groups)
    measures = {name: group.values(name) for name in (*scores, *_COSTS)}
    if group.best_rounds:
        measures["best_round"] = group.values("best_round")
    if target is not None:
        reached = list(filter(None, (first_reaching(run, target) for run in group.runs)))
        row["runs_reaching"] = len(reached)
        for field, name in enumerate(_TARGET_COSTS):
            measures[name] = [cost[field] for cost in reached]
    for name, values in measures.items():
        mean, spread = mean_and_spread(values) if values else (None, None)
        row[f"{name}_mean"] = mean
        row[f"{name}_std"] = spread if len(values) > 1 else None
    return (
        row
        | _marks(group.runs, scores, target)
        | {"runs_warned": group.warned_runs}
        | _choice(group.runs, scores)
    )


def write_runs(groups: Sequence[RunGroup], target: float | None, path: Path) -> None:
    """Write one CSV row per run, with its folder, its group's distinguishing settings and its measures.

    With a ``target``, the row also has the round, bytes and seconds at which the run first reached that
    accuracy, empty if it never did.
    """
    scores = scores_of(groups)
    auto_keys = {f"auto:{key}": key for key in groups[0].resolved}
    by_name = {**MEASURES, **AT_BEST_ROUND} if groups[0].best_rounds else MEASURES
    rows = []
    for run, labels in _each_run(groups):
        row = labels | {name: measure(run) for name, measure in by_name.items()}
        row |= metrics_of(run) | _choice([run], scores)
        reached = None if target is None else first_reaching(run, target)
        if reached is not None:
            row |= zip(_TARGET_COSTS, reached, strict=True)
        resolved = resolved_values(run)
        row |= {column: resolved.get(key) for column, key in auto_keys.items()}
        rows.append(row | _marks([run], scores, target) | {"warnings": len(warnings_of(run.path))})

    costs = () if target is None else _TARGET_COSTS
    measures = [*by_name, *costs, *metric_names(groups)]
    header = ["run", "group", *setting_keys(groups), *measures, "seed", *auto_keys, *_MARKS, "warnings"]
    _write(path, [*header, *_choice(groups[0].runs, scores)], rows)


def write_curves(groups: Sequence[RunGroup], path: Path) -> None:
    """Write one CSV row per run and round, with the costs up to that round and the round's scores."""
    runs = [run for group in groups for run in group.runs]
    scores = [key for key in _CURVES if any(key in run.history.last_with for run in runs)]
    scores += dict.fromkeys(key for run in runs for key in run.totals.metrics)
    costs = ["round", "training_bytes", "bytes", "seconds"]
    header = ["run", "group", *setting_keys(groups), "seed", *costs, *scores, *_MARKS]
    if groups[0].best_rounds:
        header += ["is_best", *_choice(runs, scores)]
    _write(path, header, _curve_rows(groups, scores))


def _curve_rows(groups: Sequence[RunGroup], scores: Sequence[str]) -> Iterator[_Row]:
    for run, labels in _each_run(groups):
        for record, cost in with_costs(run.records):
            row = labels | {"round": record["round"], "seconds": cost.elapsed}
            row |= {"training_bytes": int(cost.training), "bytes": int(cost.sent)}
            for key in _CURVES:
                value = record.get(key)
                row[key] = value.get("mean") if isinstance(value, dict) else value  # over the parties
            row |= metric_values(record) | _choice([run], scores)
            row["is_best"] = int(cost.round == run.compared.end.round)
            for kind in _MARKS:
                row[kind] = " ".join(sorted(inexact_keys(record, kind).intersection(scores)))
            yield row


def _each_run(groups: Sequence[RunGroup]) -> Iterator[tuple[RunRecords, _Row]]:
    """Yield each run with the cells that identify it."""
    for number, group in enumerate(groups):
        for run in group.runs:
            seed = run.configuration.get("seed")
            yield run, {"run": run.path, "group": number, **group.settings, "seed": seed}


def _marks(runs: Sequence[RunRecords], scores: Sequence[str], target: float | None) -> _Row:
    """Return the cells that name the ``scores`` whose last value is inexact in any of the runs."""
    sampled = [score for score in scores if any(score in run.compared.totals.sampled for run in runs)]
    estimated = [score for score in scores if any(score in run.compared.totals.estimated for run in runs)]
    if target is not None and any(run.estimated_rounds for run in runs):
        estimated += _TARGET_COSTS
    return {"sampled": " ".join(sampled), "estimated": " ".join(estimated)}


def _choice(runs: Sequence[RunRecords], scores: Sequence[str]) -> _Row:
    """Return the cells that say what has chosen the best rounds, and which ``scores`` are for validation."""
    best_rounds = [run.best for run in runs if run.best is not None]
    if not best_rounds:
        return {}
    validation = [score for score in scores if any(score in best.validation for best in best_rounds)]
    return {
        "chosen_by": " ".join(sorted({best.monitored.key for best in best_rounds})),
        "chosen_on": " ".join(sorted({best.chosen_on for best in best_rounds})),
        "validation": " ".join(validation),
    }


def _write(path: Path, header: Sequence[str], rows: Iterable[Mapping[str, object]]) -> None:
    write_csv(path, header, ([_cell(row.get(column)) for column in header] for row in rows))


def _cell(value: object) -> str:
    if value is None or (isinstance(value, float) and isnan(value)):
        return ""
    return escape_formula(str(value))
