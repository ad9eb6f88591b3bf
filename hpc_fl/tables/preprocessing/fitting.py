"""The fit of one preprocessing to all sites' tables, from their joint description and sums."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from hpc_fl.errors import DataError, few
from hpc_fl.tables.preprocessing.anonymous_union import Item
from hpc_fl.tables.preprocessing.categories import are_outcomes, sorted_categories
from hpc_fl.tables.preprocessing.column_rules import GENERIC_OUTCOMES, ColumnRules
from hpc_fl.tables.preprocessing.column_summary import ColumnSummary
from hpc_fl.tables.preprocessing.joint_columns import JointColumns
from hpc_fl.tables.preprocessing.preprocessor import Feature, Preprocessor, Task
from hpc_fl.tables.preprocessing.profile import Moments
from hpc_fl.tables.preprocessing.training_table import TrainingTable, column_names
from hpc_fl.tables.readers.raw import RawTable


@dataclass(frozen=True)
class Outcomes:
    """The sites' declarations of their positive outcome.

    Attributes:
        names: The names of the two classes, or () if no site declares ``data.positive``.
        alike: Whether all tables have the same declaration, or all have none.
        everywhere: Whether every table has a declaration.
        unmatched: This site's positive values that occur in no table.
    """

    names: tuple[str, ...] = ()
    alike: bool = True
    everywhere: bool = False
    unmatched: tuple[str, ...] = ()


def agree_on_rules(
    rules: ColumnRules, tables: Sequence[RawTable], joint: JointColumns, *, complete: bool
) -> Outcomes:
    """Check this site's rules against the tables of all sites, and name the outcomes (collective).

    Args:
        rules: This site's rules.
        tables: This site's tables.
        joint: The columns of all sites.
        complete: Whether these sites have all tables of the run. Otherwise one positive value must occur.

    Raises:
        DataError: If no table has a declared column or a positive value, or every row is positive.
    """
    # Each item is a pair (what, value). Their union shows what holds at any site, but not at which.
    items: list[Item] = []
    for table in tables:
        items += [("column", key) for key in rules.columns_among(column_names(table))]
        if rules.positive:
            items.append(("declared", json.dumps(rules.outcomes)))
    if rules.positive:
        for column in (column for table in tables for column in table.targets):
            items += [("positive", value) for value in rules.positives_in(column)]
            if (rules.outcome(column).values == 0).any():
                items.append(("negative", ""))
    all_items = joint.sites.union(items)

    # The number of tables that have each declaration of the outcomes.
    declared = {str(text): count for (what, text), count in all_items.items() if what == "declared"}
    everywhere = sum(declared.values()) == joint.tables
    target = joint.common[0]
    unmatched = tuple(value for value in rules.positive if tables and ("positive", value) not in all_items)
    if tables:
        columns = {str(key) for what, key in all_items if what == "column"}
        rules.require_columns(columns, column_names(tables[0]))
    if unmatched and (complete or unmatched == rules.positive):
        values = few([*dict.fromkeys(word for table in tables for word in table.target.as_text().words)])
        raise DataError(
            f"data.positive: no table has {few([*map(repr, unmatched)])} in {target!r}, whose values here "
            f"are {values}; correct or remove it"
        )
    if everywhere and ("negative", "") not in all_items:
        raise DataError(f"data.positive: every value of {target!r} is positive; leave out the negative ones")

    alike = not declared or (everywhere and len(declared) == 1)
    names: tuple[str, ...] = ()
    if declared:
        names = tuple(json.loads(next(iter(declared)))) if alike else GENERIC_OUTCOMES
    return Outcomes(names, alike, everywhere, unmatched)


def fit(
    summaries: Sequence[ColumnSummary],
    joint: JointColumns,
    tables: Sequence[TrainingTable],
    task: Task,
    outcomes: Outcomes,
) -> Preprocessor:
    """Select the usable columns, and fit their means and standard deviations (collective).

    Args:
        summaries: The common columns, merged over all tables.
        joint: The columns of all sites.
        tables: This site's tables.
        task: Whether the targets are classes or numbers.
        outcomes: The result of :func:`agree_on_rules`.

    Raises:
        DataError: If a target is unusable, or no usable feature remains.
    """
    # Drop the features that cannot be used, and collect their names by reason. The targets come first.
    targets = [summary for summary in summaries if summary.target]
    dropped: dict[str, list[str]] = {}
    for name, parties in joint.lacking.items():
        dropped.setdefault(f"not in {few(parties)}", []).append(name)
    kept = []
    for summary in summaries[len(targets) :]:
        if reason := _unusable(summary, joint):
            dropped.setdefault(reason, []).append(summary.name)
        else:
            kept.append(summary)

    # Pool the means and standard deviations over all sites. From here on, the targets come last.
    described = [
        *map(_feature, kept),
        *(_target(summary, task, outcomes, len(targets)) for summary in targets),
    ]
    profiles = [table.profile(described[: len(kept)], targets=task == "regression") for table in tables]
    moments = Moments.pooled(profiles, len(described), joint.sites.sum)
    counts = moments.count.tolist()
    means = moments.mean.tolist()
    deviations = moments.deviation.tolist()
    fitted = [
        feature
        if feature.kind == "text"
        else replace(feature, count=int(count), mean=mean, deviation=deviation or 1.0)
        for feature, count, mean, deviation in zip(described, counts, means, deviations, strict=True)
    ]

    # Drop the constant features. Categories that no site has shared count as one more value.
    used = []
    for feature, summary, deviation in zip(fitted, kept, moments.deviation, strict=False):
        varies = (len(feature.words) + summary.others > 1) if feature.words else (deviation > 0)
        if summary.gaps or varies:
            used.append(feature)
        else:
            dropped.setdefault("the same in every row", []).append(summary.name)

    remarks = [f"{_quoted(names)}: {why}, and left out" for why, names in dropped.items()]
    if not used:
        why = "; ".join(remarks) or "identifiers and row counters are not features"
        raise DataError(f"no column is left to learn from ({why})")
    target, *more = fitted[len(kept) :]
    remarks += [
        f"classes of {column.name!r}: {few(column.words, 20)}" for column in (target, *more) if column.words
    ]
    return Preprocessor(tuple(used), target, task, tuple(remarks), tuple(more))


def _quoted(names: Iterable[str]) -> str:
    return few(sorted(map(repr, names)))


def _unusable(column: ColumnSummary, joint: JointColumns) -> str:
    """Return why a column cannot be a feature, or "" if it can."""
    if not column.kinds:
        return "empty in every row"
    if column.kinds == ("text",):
        return "" if column.words else "no text that enough rows share"
    # The column's mean would disclose the values of these few people.
    if joint.sites.several and column.gaps and column.people < joint.least:
        return f"fewer than {joint.least} people have a value (data.least)"
    return ""


def _feature(column: ColumnSummary) -> Feature:
    words = sorted_categories(column.words) if column.words else ()
    return Feature(column.name, column.kinds[0], gaps=column.gaps, words=words, order=column.order)


def _target(column: ColumnSummary, task: Task, outcomes: Outcomes, targets: int) -> Feature:
    name = column.name
    words = sorted_categories(column.words)
    if task == "regression":
        if column.kinds != ("number",):
            several = "; of several targets all are numbers, or all yes and no" if targets > 1 else ""
            raise DataError(f"target {name!r} holds no numbers, and data.task is regression{several}")
        return Feature(name, "number")
    if outcomes.everywhere:
        return Feature(name, "text", words=outcomes.names)
    if outcomes.names and not are_outcomes(words):
        raise DataError(
            f"data.positive: only some sites declare it, and the others' {name!r} is not 0 and 1 or no and "
            f"yes ({few(words)}); declare it at every site"
        )
    if len(words) < 2:
        raise DataError(f"target {name!r} has the same value in every row: {few(words)}")
    if len(words) > 2 and targets > 1:
        raise DataError(f"target {name!r} has {len(words)} classes ({few(words)}): with others it needs two")
    return Feature(name, "text", words=words)
