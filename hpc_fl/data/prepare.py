"""Tables that wait for what all sites have to say before they become samples.

What a site tells: the names of its columns and what they hold (numbers, dates, text), words that enough of
its rows have, whether there are gaps; and sums, which may be masked.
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
from hpc_fl.data.preprocessing import Feature, Preprocessor, Task, meaning, order_of
from hpc_fl.data.provenance import Provenance
from hpc_fl.data.source import ArraySource, ConcatSource, Source
from hpc_fl.data.split import SplitRule, held_out_count
from hpc_fl.data.tables.names import plain
from hpc_fl.data.tables.raw import RawTable
from hpc_fl.errors import DataError, few

Tell = Callable[[dict[str, Any]], Iterable[dict[str, Any]]]
"""What each site says, as JSON can have it, to all (collective)."""
SumUp = Callable[[NDArray[np.float64]], NDArray[np.float64]]
"""Sums over all sites (collective)."""
_ROWS: Final = 5
"""Fewer rows may differ by chance."""
_FAR: Final = 3.0
"""Deviations from the mean of all others, from which on a table's own mean is odd."""

_MANY: Final = 10
"""Rows of each class that one column divides by chance in no more than 1 of 90,000 tables."""
_SURE: Final = 0.9999
"""Correlation with a target."""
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
class Unprepared:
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
        """What this site tells of each party's table before anything is summed."""
        classifies = self.task == "classification"

        def told(party: str, table: RawTable) -> Iterable[ColumnSummary]:
            for one in table.targets:
                yield replace(
                    ColumnSummary.of_classes(one) if classifies else ColumnSummary.of(one, self.least),
                    target=True,
                )
            for one in table.features:
                yield ColumnSummary.of(one.rows(self.sides[party][0]), self.least)

        return {party: [*told(party, table)] for party, table in self.tables.items()}

    def with_words(self, names: Collection[str]) -> Unprepared:
        """The same, with these columns as text."""

        def anew(table: RawTable) -> RawTable:
            return table if table.again is None else table.again(names)

        tables = {party: anew(table) for party, table in self.tables.items()}
        return replace(self, tables=tables, shared=[anew(table) for table in self.shared])

    def _sums(self, party: str, recipe: Preprocessor, centred: bool) -> NDArray[np.float64]:
        table, described = self.tables[party], (*recipe.features, *recipe.targets)
        found = np.zeros((len(described), 2))
        there = {plain(column.name): column for column in table.features}
        columns = [*(there[plain(one.name)] for one in recipe.features), *table.targets]
        for place, (one, column) in enumerate(zip(described, columns, strict=True)):
            if one.kind != "text" and column.kind != "text":
                values = column.values[self.sides[party][0]]
                values = values[~np.isnan(values)]
                found[place] = len(values), ((values - one.mean) ** 2 if centred else values).sum()
        return found

    def sums(self, recipe: Preprocessor, *, centred: bool) -> NDArray[np.float64]:
        """Of each feature that is scaled, and then of the targets: how many values there are, and their sum,
        or, ``centred``, that of their squared distances from the mean.
        """
        none = np.zeros((len(recipe.features) + len(recipe.targets), 2))
        return sum((self._sums(party, recipe, centred) for party in self.tables), none)

    def prepared(self, recipe: Preprocessor) -> LocalData:
        """The samples of this site, and what is odd about them."""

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
        odd = [line for party in self.tables for line in self._odd(party, recipe)]
        odd += [line for party, one in parties.items() for line in _giveaways(party, one.train, recipe)]
        notes = (*self.notes, *recipe.remarks, *odd)
        return LocalData(self.name, parties, recipe.classes, test, notes, provenance=_FITTED)

    def _odd(self, party: str, recipe: Preprocessor) -> Iterable[str]:
        """Columns whose mean in this table is far from that of all others: another unit, perhaps."""
        own, squares = (self._sums(party, recipe, centred) for centred in (False, True))
        for one, (count, total), (_, away) in zip(recipe.features, own, squares, strict=False):
            others = one.count - count
            if one.kind != "number" or min(count, others) < _ROWS:
                continue
            mean = (one.count * one.mean - total) / others
            spread = (one.count * one.deviation**2 - away) / others - (mean - one.mean) ** 2
            if abs(total / count - mean) > _FAR * max(spread, 0.0) ** 0.5:
                yield (
                    f"warning: {party}: {one.name!r} has a mean of {total / count:.4g}, and {mean:.4g} in "
                    "all other tables: is it in another unit?"
                )

    def alone(self) -> tuple[LocalData, Preprocessor]:
        """See :func:`together`, where all tables are at hand."""
        return together(self, lambda own: [own], lambda sums: sums)


def together(tables: Unprepared, tell: Tell, sum_up: SumUp) -> tuple[LocalData, Preprocessor]:
    """The samples of this site, and the recipe that all sites come to, each by itself, from what all tell.
    Raises DataError where their columns do not go together. Every site must call it.
    """
    told, unlike = _all_told(tables, tell)
    if words := [plain(one.name) for one in told if one.as_words]:
        tables = tables.with_words(words)
        told, unlike = _all_told(tables, tell)
    recipe = _agreed(told, tables, sum_up)
    recipe = replace(recipe, remarks=(*recipe.remarks, *unlike))
    return tables.prepared(recipe), recipe


def _giveaways(party: str, train: Source, recipe: Preprocessor) -> Iterable[str]:
    """Columns that tell the target by themselves, as those do that are filled in after the outcome."""
    x, targets = train.rows(np.arange(len(train)))
    for target, y in zip(recipe.targets, targets.reshape(len(x), -1).T, strict=True):
        if recipe.task == "regression":
            with np.errstate(invalid="ignore"):
                tells = np.abs(np.corrcoef(x, y, rowvar=False)[-1, :-1]) > _SURE
        elif len(target.words) != 2 or min((y == 0).sum(), (y == 1).sum()) < _MANY:
            continue
        else:
            no, yes = x[y == 0], x[y == 1]
            tells = (no.max(0) < yes.min(0)) | (yes.max(0) < no.min(0))
        if names := [repr(name) for name, one in zip(recipe.columns, tells, strict=True) if one]:
            yield (
                f"warning: {party}: {few(names)} alone tells {target.name!r}: if it is filled in after the "
                "outcome, leave it out by data.features"
            )


def _all_told(tables: Unprepared, tell: Tell) -> tuple[list[ColumnSummary], list[str]]:
    """Of each target and each feature what all tables together say; and warnings."""
    own = {party: [asdict(one) for one in of] for party, of in tables.describe().items()}
    sites = [*tell(own)]
    parties = [(place, party) for place, site in enumerate(sites) for party in site]
    if not parties:
        raise DataError("no site has a table to learn from")
    columns: dict[str, dict[tuple[int, str], ColumnSummary]] = {}
    for place, party in parties:
        for number, tree in enumerate(sites[place][party]):
            one = ColumnSummary.loads(tree)
            key = f"target {number}" if one.target else f"column {plain(one.name)}"
            columns.setdefault(key, {})[place, party] = one
    told = [
        replace(
            reduce(ColumnSummary.joined, by.values()),
            missing=tuple(name for at, name in parties if (at, name) not in by),
        )
        for by in columns.values()
    ]
    unlike = [line for by in columns.values() if len(by) == len(parties) for line in _unlike([*by.values()])]
    return sorted(told, key=lambda one: not one.target), unlike


def _unlike(tables: Sequence[ColumnSummary]) -> Iterable[str]:
    """Words of one table that another lacks, where that has some of its own: two names for one thing,
    perhaps.
    """
    meant = meaning([word for one in tables for word in one.words])
    used = [{meant(word) for word in one.words} for one in tables]
    own = {word for one in used for word in one if not all(word in other for other in used)}
    if any(one - other and other - one for one in used for other in used):
        yield (
            f"warning: {tables[0].name!r}: {few(sorted(own))} stand in some tables only: write alike what "
            "means the same"
        )


def _agreed(told: Sequence[ColumnSummary], tables: Unprepared, sum_up: SumUp) -> Preprocessor:
    targets, features = ([one for one in told if one.target is which] for which in (True, False))
    remarks = []

    def without(left_out: Iterable[str], why: str) -> None:
        names = sorted(map(repr, left_out))
        remarks.extend([f"{few(names)}: {why}, and left out"] * bool(names))

    for missing in dict.fromkeys(one.missing for one in features if one.missing):
        without((one.name for one in features if one.missing == missing), f"not in {few(missing)}")
    there = [one for one in features if not one.missing and one.kinds]
    without((one.name for one in features if not one.missing and not one.kinds), "empty in every row")
    kept = [one for one in there if one.kinds != ("text",) or one.words]
    without((one.name for one in there if one not in kept), "no text that enough rows share")
    target, *more = (_target(one, tables.task, alone=len(targets) == 1) for one in targets)
    recipe = Preprocessor(tuple(map(_feature, kept)), target, tables.task, more=tuple(more))
    counts, sums = sum_up(tables.sums(recipe, centred=False)).T
    counts = np.maximum(np.rint(counts), 1)
    recipe = _with(
        recipe, [{"count": int(n), "mean": float(s / n)} for n, s in zip(counts, sums, strict=True)]
    )
    deviations = np.sqrt(sum_up(tables.sums(recipe, centred=True))[:, 1] / counts)
    recipe = _with(recipe, [{"deviation": float(one) if one > 0 else 1.0} for one in deviations])
    constant = {
        one.name
        for one, column, deviation in zip(recipe.features, kept, deviations, strict=False)
        if not one.gaps and (len(one.words) + column.others < 2 if one.words else not deviation > 0)
    }
    without(constant, "the same in every row")
    used = tuple(one for one in recipe.features if one.name not in constant)
    if not used:
        raise DataError(f"no column is left to learn from ({'; '.join(remarks)})")
    remarks += [f"classes of {one.name!r}: {few(one.words, 20)}" for one in recipe.targets if one.words]
    return replace(recipe, features=used, remarks=tuple(remarks))


def _feature(told: ColumnSummary) -> Feature:
    return Feature(told.name, told.kinds[0], gaps=told.gaps, words=order_of(told.words), order=told.order)


def _target(told: ColumnSummary, task: Task, *, alone: bool) -> Feature:
    if task == "classification":
        words = order_of(told.words)
        if len(words) < 2:
            raise DataError(f"target {told.name!r} has the same value in every row: {few(words)}")
        if len(words) > 2 and not alone:
            raise DataError(
                f"target {told.name!r} has {len(words)} classes ({few(words)}): with others it needs two"
            )
        return Feature(told.name, "text", words=words)
    if told.kinds != ("number",):
        several = "" if alone else "; of several targets all are numbers, or all yes and no"
        raise DataError(f"target {told.name!r} holds no numbers, and data.task is regression{several}")
    return Feature(told.name, "number")


def _with(recipe: Preprocessor, found: Sequence[Mapping[str, Any]]) -> Preprocessor:
    """The same with more known of each feature that is scaled, and of the targets."""
    described = [
        one if one.kind == "text" else replace(one, **known)
        for one, known in zip((*recipe.features, *recipe.targets), found, strict=True)
    ]
    target, *more = described[len(recipe.features) :]
    return replace(recipe, features=tuple(described[: len(recipe.features)]), target=target, more=tuple(more))
