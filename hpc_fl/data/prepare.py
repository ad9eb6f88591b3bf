"""Federated preprocessing: sites fit one preprocessing of their tables together, without sharing rows.

A site shares its columns' names and types, its frequent categories, whether values are missing, and sums,
which secure aggregation can mask.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import reduce
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.column_summary import ColumnSummary
from hpc_fl.data.local import LocalData, LocalParty
from hpc_fl.data.partition import stratified_split
from hpc_fl.data.preprocessing import Feature, Preprocessor, Task, category_normaliser, sorted_categories
from hpc_fl.data.provenance import Provenance
from hpc_fl.data.source import ArraySource, ConcatSource, Source
from hpc_fl.data.split import SplitRule, held_out_count
from hpc_fl.data.tables.names import normalise_name
from hpc_fl.data.tables.raw import RawTable
from hpc_fl.errors import DataError, few

GatherJson = Callable[[dict[str, Any]], Iterable[dict[str, Any]]]
"""An allgather of one JSON dictionary per site."""
SumOverSites = Callable[[NDArray[np.float64]], NDArray[np.float64]]
"""An allreduce that sums an array over all sites."""
_MIN_ROWS: Final = 5
"""The minimum number of values on each side for comparing a table's mean with the other tables' mean."""
_OUTLIER_STDS: Final = 3.0
"""The distance from the other tables' mean, in standard deviations, above which a table's mean is suspicious.
"""

_LEAKAGE_MIN_ROWS: Final = 10
"""The rows per class needed for a leakage warning. Chance then separates the classes in 1 of 90,000 tables.
"""
_LEAKAGE_CORRELATION: Final = 0.9999
"""The absolute correlation with a regression target above which a feature gets a leakage warning."""
_FITTED: Final = Provenance(
    across_parties=(
        "column types, means, standard deviations and categories are fitted to the tables without noise "
        "(declare every feature and the target in data.ranges and data.categories)",
    )
)


def _split_table(table: RawTable, share: float, *, stratified: bool) -> tuple[Any, Any]:
    """Return the training rows and the held-out rows. Rows without a target are in neither part."""
    rows = np.flatnonzero(~table.unlabelled)
    labels = np.zeros(len(rows), np.int64)
    if stratified:
        labels = table.target.as_text().values[rows].astype(np.int64)
    count = held_out_count(len(rows), share)
    if count < 1:
        return rows, rows[:0]
    train, held = stratified_split(labels, count)
    return rows[train], rows[held]


@dataclass(frozen=True)
class RawSiteTables:
    """A site's tables before the sites have fitted their preprocessing together.

    Attributes:
        name: The site's name.
        tables: Each party's table.
        shared: The tables of the test set that all sites share.
        task: Whether the targets are classes or numbers.
        share: The fraction of each table that is held out.
        least: The number of rows that must have a category before other sites learn of it.
        notes: What was assumed to read the files.
        sides: Each party's training rows and held-out rows. Missing ones are drawn.
        split: They are drawn by position, unless this is "stratified".
    """

    name: str
    tables: Mapping[str, RawTable]
    shared: Sequence[RawTable] = ()
    task: Task = "classification"
    share: float = 0.2
    least: int = 5
    notes: tuple[str, ...] = ()
    sides: dict[str, tuple[Any, Any]] = field(default_factory=dict, compare=False)
    split: SplitRule = "stratified"

    def __post_init__(self) -> None:
        stratified = self.split == "stratified" and self.task == "classification"
        for party, table in self.tables.items():
            if party not in self.sides:
                self.sides[party] = _split_table(table, self.share, stratified=stratified)

    def describe(self) -> dict[str, list[ColumnSummary]]:
        """Return the column summaries that this site shares for each party's table, targets first."""
        classifies = self.task == "classification"

        def summaries(party: str, table: RawTable) -> Iterable[ColumnSummary]:
            for one in table.targets:
                yield replace(
                    ColumnSummary.of_classes(one) if classifies else ColumnSummary.of(one, self.least),
                    target=True,
                )
            for one in table.features:
                yield ColumnSummary.of(one.rows(self.sides[party][0]), self.least)

        return {party: [*summaries(party, table)] for party, table in self.tables.items()}

    def with_words(self, names: Collection[str]) -> RawSiteTables:
        """Return a copy whose tables are read again with the columns ``names`` as text."""

        def reread(table: RawTable) -> RawTable:
            return table if table.again is None else table.again(names)

        tables = {party: reread(table) for party, table in self.tables.items()}
        return replace(self, tables=tables, shared=[reread(table) for table in self.shared])

    def _sums(self, party: str, recipe: Preprocessor, centred: bool) -> NDArray[np.float64]:
        """Compute :meth:`sums` for one party's training rows."""
        table, described = self.tables[party], (*recipe.features, *recipe.targets)
        sums = np.zeros((len(described), 2))
        by_name = {normalise_name(column.name): column for column in table.features}
        columns = [*(by_name[normalise_name(one.name)] for one in recipe.features), *table.targets]
        for index, (one, column) in enumerate(zip(described, columns, strict=True)):
            if one.kind != "text" and column.kind != "text":
                values = column.values[self.sides[party][0]]
                values = values[~np.isnan(values)]
                sums[index] = len(values), ((values - one.mean) ** 2 if centred else values).sum()
        return sums

    def sums(self, recipe: Preprocessor, *, centred: bool) -> NDArray[np.float64]:
        """Return this site's (count, sum) for each feature and then each target, over the training rows.

        With ``centred``, the sum is of squared differences from the mean in ``recipe``. Text columns get
        zeros.
        """
        none = np.zeros((len(recipe.features) + len(recipe.targets), 2))
        return sum((self._sums(party, recipe, centred) for party in self.tables), none)

    def prepared(self, recipe: Preprocessor) -> LocalData:
        """Apply the preprocessing ``recipe`` to this site's tables, and return samples and warnings."""

        def source(table: RawTable, rows: Any) -> Source | None:
            if not len(rows):
                return None
            some = RawTable(tuple(c.rows(rows) for c in table.features), table.target.rows(rows))
            return ArraySource(recipe.x(some), recipe.y(*(one.rows(rows) for one in table.targets)))

        parties = {}
        for party, table in self.tables.items():
            train, held = (source(table, rows) for rows in self.sides[party])
            if train is None:
                raise DataError(f"{party} has no row with a value of {recipe.target.name!r}")
            parties[party] = LocalParty(train, held, recipe.columns)
        shared = [source(table, np.flatnonzero(~table.unlabelled)) for table in self.shared]
        test = ConcatSource([one for one in shared if one is not None]) if shared else None
        warnings = [line for party in self.tables for line in self._unit_warnings(party, recipe)]
        warnings += [
            line for party, one in parties.items() for line in _leakage_warnings(party, one.train, recipe)
        ]
        notes = (*self.notes, *recipe.remarks, *warnings)
        return LocalData(self.name, parties, recipe.classes, test, notes, provenance=_FITTED)

    def _unit_warnings(self, party: str, recipe: Preprocessor) -> Iterable[str]:
        """Warn of each column whose mean is far from the other tables', which suggests another unit."""
        own, squares = (self._sums(party, recipe, centred) for centred in (False, True))
        for feature, (count, total), (_, squared_sum) in zip(recipe.features, own, squares, strict=False):
            others = feature.count - count
            if feature.kind != "number" or min(count, others) < _MIN_ROWS:
                continue
            mean = (feature.count * feature.mean - total) / others
            variance = (feature.count * feature.deviation**2 - squared_sum) / others - (
                mean - feature.mean
            ) ** 2
            if abs(total / count - mean) > _OUTLIER_STDS * max(variance, 0.0) ** 0.5:
                yield (
                    f"warning: {party}: {feature.name!r} has a mean of {total / count:.4g}, and {mean:.4g} "
                    "in all other tables: is it in another unit?"
                )

    def alone(self) -> tuple[LocalData, Preprocessor]:
        """Fit and apply the preprocessing on this site's tables alone, without communication."""
        return fit_preprocessing(self, lambda own: [own], lambda sums: sums)


def fit_preprocessing(
    tables: RawSiteTables, tell: GatherJson, sum_up: SumOverSites
) -> tuple[LocalData, Preprocessor]:
    """Fit one preprocessing across all sites, and apply it to this site's tables.

    Every site must call this. Each derives the same preprocessing from the shared summaries and sums.

    Args:
        tables: This site's raw tables.
        tell: Gathers one JSON dictionary from every site.
        sum_up: Sums an array over all sites.

    Returns:
        This site's samples, and the fitted preprocessing.

    Raises:
        DataError: If the sites' columns are incompatible, or no usable feature remains.
    """
    summaries, warnings = _gather_summaries(tables, tell)
    if text_columns := [normalise_name(one.name) for one in summaries if one.as_words]:
        tables = tables.with_words(text_columns)
        summaries, warnings = _gather_summaries(tables, tell)
    recipe = _fit(summaries, tables, sum_up)
    recipe = replace(recipe, remarks=(*recipe.remarks, *warnings))
    return tables.prepared(recipe), recipe


def _leakage_warnings(party: str, train: Source, recipe: Preprocessor) -> Iterable[str]:
    """Yield a warning about target leakage for columns that determine a target on their own."""
    x, targets = train.rows(np.arange(len(train)))
    for target, y in zip(recipe.targets, targets.reshape(len(x), -1).T, strict=True):
        if recipe.task == "regression":
            with np.errstate(invalid="ignore"):
                leaks = np.abs(np.corrcoef(x, y, rowvar=False)[-1, :-1]) > _LEAKAGE_CORRELATION
        elif len(target.words) != 2 or min((y == 0).sum(), (y == 1).sum()) < _LEAKAGE_MIN_ROWS:
            continue
        else:
            no, yes = x[y == 0], x[y == 1]
            leaks = (no.max(0) < yes.min(0)) | (yes.max(0) < no.min(0))
        if names := [repr(name) for name, one in zip(recipe.columns, leaks, strict=True) if one]:
            yield (
                f"warning: {party}: {few(names)} alone predicts {target.name!r}: if it is recorded after the "
                "outcome, exclude it with data.features"
            )


def _gather_summaries(tables: RawSiteTables, tell: GatherJson) -> tuple[list[ColumnSummary], list[str]]:
    """Gather all sites' column summaries, and return them merged per column (targets first) with warnings."""
    own = {party: [asdict(one) for one in of] for party, of in tables.describe().items()}
    sites = [*tell(own)]
    parties = [(site_index, party) for site_index, site in enumerate(sites) for party in site]
    if not parties:
        raise DataError("no site has a table to learn from")
    columns: dict[str, dict[tuple[int, str], ColumnSummary]] = {}
    for site_index, party in parties:
        for number, tree in enumerate(sites[site_index][party]):
            one = ColumnSummary.loads(tree)
            key = f"target {number}" if one.target else f"column {normalise_name(one.name)}"
            columns.setdefault(key, {})[site_index, party] = one
    summaries = [
        replace(
            reduce(ColumnSummary.joined, by_table.values()),
            missing=tuple(name for at, name in parties if (at, name) not in by_table),
        )
        for by_table in columns.values()
    ]
    warnings = [
        line
        for by_table in columns.values()
        if len(by_table) == len(parties)
        for line in _category_warnings([*by_table.values()])
    ]
    return sorted(summaries, key=lambda one: not one.target), warnings


def _category_warnings(tables: Sequence[ColumnSummary]) -> Iterable[str]:
    """Yield a warning if two tables each have categories that the other lacks, which may be synonyms."""
    normalise = category_normaliser([word for one in tables for word in one.words])
    used = [{normalise(word) for word in one.words} for one in tables]
    unshared = {word for one in used for word in one if not all(word in other for other in used)}
    if any(one - other and other - one for one in used for other in used):
        yield (
            f"warning: {tables[0].name!r}: {few(sorted(unshared))} occur in some tables only: "
            "use one spelling for each category at every site"
        )


def _fit(summaries: Sequence[ColumnSummary], tables: RawSiteTables, sum_up: SumOverSites) -> Preprocessor:
    """Select the usable columns, and fit their means and standard deviations with two sums over all sites."""
    targets, features = ([one for one in summaries if one.target is which] for which in (True, False))
    remarks = []

    def note_dropped(left_out: Iterable[str], why: str) -> None:
        names = sorted(map(repr, left_out))
        remarks.extend([f"{few(names)}: {why}, and left out"] * bool(names))

    for missing in dict.fromkeys(one.missing for one in features if one.missing):
        note_dropped((one.name for one in features if one.missing == missing), f"not in {few(missing)}")
    present = [one for one in features if not one.missing and one.kinds]
    note_dropped((one.name for one in features if not one.missing and not one.kinds), "empty in every row")
    kept = [one for one in present if one.kinds != ("text",) or one.words]
    note_dropped((one.name for one in present if one not in kept), "no text that enough rows share")
    target, *more = (_target(one, tables.task, alone=len(targets) == 1) for one in targets)
    recipe = Preprocessor(tuple(map(_feature, kept)), target, tables.task, more=tuple(more))
    counts, sums = sum_up(tables.sums(recipe, centred=False)).T
    counts = np.maximum(np.rint(counts), 1)
    recipe = _with_statistics(
        recipe, [{"count": int(n), "mean": float(s / n)} for n, s in zip(counts, sums, strict=True)]
    )
    stds = np.sqrt(sum_up(tables.sums(recipe, centred=True))[:, 1] / counts)
    recipe = _with_statistics(recipe, [{"deviation": float(one) if one > 0 else 1.0} for one in stds])
    constant = {
        one.name
        for one, column, std in zip(recipe.features, kept, stds, strict=False)
        if not one.gaps and (len(one.words) + column.others < 2 if one.words else not std > 0)
    }
    note_dropped(constant, "the same in every row")
    used = tuple(one for one in recipe.features if one.name not in constant)
    if not used:
        raise DataError(f"no column is left to learn from ({'; '.join(remarks)})")
    remarks += [f"classes of {one.name!r}: {few(one.words, 20)}" for one in recipe.targets if one.words]
    return replace(recipe, features=used, remarks=tuple(remarks))


def _feature(summary: ColumnSummary) -> Feature:
    return Feature(
        summary.name,
        summary.kinds[0],
        gaps=summary.gaps,
        words=sorted_categories(summary.words),
        order=summary.order,
    )


def _target(summary: ColumnSummary, task: Task, *, alone: bool) -> Feature:
    if task == "classification":
        words = sorted_categories(summary.words)
        if len(words) < 2:
            raise DataError(f"target {summary.name!r} has the same value in every row: {few(words)}")
        if len(words) > 2 and not alone:
            raise DataError(
                f"target {summary.name!r} has {len(words)} classes ({few(words)}): with others it needs two"
            )
        return Feature(summary.name, "text", words=words)
    if summary.kinds != ("number",):
        several = "" if alone else "; of several targets all are numbers, or all yes and no"
        raise DataError(f"target {summary.name!r} holds no numbers, and data.task is regression{several}")
    return Feature(summary.name, "number")


def _with_statistics(recipe: Preprocessor, updates: Sequence[Mapping[str, Any]]) -> Preprocessor:
    """Return ``recipe`` with ``updates``, one per feature and target, applied to its numeric columns."""
    described = [
        one if one.kind == "text" else replace(one, **values)
        for one, values in zip((*recipe.features, *recipe.targets), updates, strict=True)
    ]
    target, *more = described[len(recipe.features) :]
    return replace(recipe, features=tuple(described[: len(recipe.features)]), target=target, more=tuple(more))
