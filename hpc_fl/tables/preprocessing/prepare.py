"""Federated preprocessing: sites fit one preprocessing of their tables together, without sharing rows.

A site shares its columns' names. Their types, frequent categories, missing values and sums are merged by sums
over the sites, which secure aggregation can mask.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.local import LocalData, LocalParty
from hpc_fl.data.names import normalise_name
from hpc_fl.data.partition import stratified_split
from hpc_fl.data.people import UNKNOWN, count_distinct, people_per_value
from hpc_fl.data.provenance import Provenance
from hpc_fl.data.source import ArraySource, ConcatSource, Int64Array, Source
from hpc_fl.data.splits.split import Sides, SplitRule, held_out_count, split_people
from hpc_fl.errors import DataError, few
from hpc_fl.tables.checks.column_warnings import Finding, warning_lines
from hpc_fl.tables.checks.identifiers import names_people
from hpc_fl.tables.checks.site_comparison import warned_columns
from hpc_fl.tables.preprocessing.anonymous_union import ONE_SITE, SumOverSites
from hpc_fl.tables.preprocessing.column_rules import NO_RULES, ColumnRules
from hpc_fl.tables.preprocessing.column_summary import ColumnSummary
from hpc_fl.tables.preprocessing.fitting import agree_on_rules, fit
from hpc_fl.tables.preprocessing.joint_columns import GatherJson, JointColumns
from hpc_fl.tables.preprocessing.preprocessor import Preprocessor, Task, require_one_hot_fits
from hpc_fl.tables.preprocessing.reencoded import require_same_encoding
from hpc_fl.tables.preprocessing.training_table import TrainingTable, compare_tables
from hpc_fl.tables.readers.raw import RawColumn, RawTable
from hpc_fl.tables.site_files import require_training_rows

_MANY_RARE_CLASSES: Final = 5
FITTED: Final = Provenance(
    across_parties=(
        "column types, means, standard deviations and categories are fitted to the tables without noise "
        "(declare every feature and the target in data.ranges and data.categories)",
    )
)


def _split_table(table: RawTable, rules: ColumnRules, share: float, *, stratified: bool) -> tuple[Any, Any]:
    """Return the training rows and the held-out rows. Rows without a target are in neither part."""
    rows = np.flatnonzero(~table.unlabelled)
    labels = np.zeros(len(rows), np.int64)
    if stratified:
        labels = rules.outcome(table.target).as_text().values[rows].astype(np.int64)
    count = held_out_count(len(rows), share)
    if count < 1:
        return rows, rows[:0]
    train, held = stratified_split(labels, count)
    return rows[train], rows[held]


def _class_numbers(targets: Sequence[RawColumn]) -> list[Int64Array]:
    """Number the classes of several tables alike, in an order that does not depend on the rows' order."""
    texts = [target.as_text() for target in targets]
    names = sorted({normalise_name(word) for text in texts for word in text.words})
    numbers = {name: number for number, name in enumerate(names)}
    # A missing cell has the index -1, which selects the final -1.
    return [
        np.array([*(numbers[normalise_name(word)] for word in text.words), -1])[text.values.astype(np.int64)]
        for text in texts
    ]


@dataclass(frozen=True)
class RawSiteTables:
    """A site's tables before the sites have fitted their preprocessing together.

    Attributes:
        name: The site's name.
        tables: Each party's table.
        shared: The tables of the test set that all sites share.
        task: Whether the targets are classes or numbers.
        share: The fraction of each table that is held out.
        least: The number of people who must have a category before other sites learn of it.
        notes: What was assumed to read the files.
        sides: Each party's training rows and held-out rows. Missing ones are drawn.
        split: They are drawn by position, unless this is "stratified".
        rules: This site's declarations about its columns, by which the tables were read.
        people: The person of each row, for the parties whose tables show it.
        shared_people: Likewise for each table of the test set, with None where every row is a person.
        subject: The column that ``people`` come from, if the user named it. The split is then by person.
        repeated_identifier: See :class:`LocalData`.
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
    rules: ColumnRules = NO_RULES
    people: Mapping[str, Int64Array] = field(default_factory=dict, compare=False)
    shared_people: Sequence[Int64Array | None] = field(default=(), compare=False)
    subject: str | None = None
    repeated_identifier: str = ""

    def __post_init__(self) -> None:
        stratified = self.split == "stratified" and self.task == "classification"
        if self.subject is not None and not self.sides:
            self.sides.update(self._split_by_person(stratified=stratified))
        for party, table in self.tables.items():
            if party not in self.sides:
                self.sides[party] = _split_table(table, self.rules, self.share, stratified=stratified)

    def _split_by_person(self, *, stratified: bool) -> dict[str, Sides]:
        """Split all tables together. Rows without a target or a subject are in neither part."""
        people = [
            np.where(table.unlabelled, UNKNOWN, self.people[party]) for party, table in self.tables.items()
        ]
        targets = [self.rules.outcome(table.target) for table in self.tables.values()]
        labels = _class_numbers(targets) if stratified else None
        sides = split_people(people, labels, self.share, independent=self.split == "content")
        for party, (train, _) in zip(self.tables, sides, strict=True):
            require_training_rows(party, train, self.subject)
        return dict(zip(self.tables, sides, strict=True))

    def training_people(self) -> int:
        """Return the number of distinct people in the training rows of all tables."""
        training_rows = {party: rows for party, (rows, _) in self.sides.items()}
        return count_distinct(
            (len(rows), self.people[party][rows] if party in self.people else None)
            for party, rows in training_rows.items()
        )

    def require_shareable_classes(self) -> None:
        """Raise DataError if the classes, which all sites learn, would name or single out people."""
        if self.task != "classification" or self.rules.positive:
            return
        for party, table in self.tables.items():
            rows = ~table.unlabelled
            people = self.people.get(party)
            for target in table.targets:
                _, counts = people_per_value(target.values[rows], None if people is None else people[rows])
                rare = np.count_nonzero(counts < self.least)
                if names_people(target) or (rare >= _MANY_RARE_CLASSES and 2 * rare > len(counts)):
                    raise DataError(
                        f"{party}: the values of {target.name!r} (data.target) seem to identify people, or "
                        f"most belong to fewer than {self.least} (data.least), and all sites would learn "
                        "them. If they are classes, list them in data.categories, or set data.positive"
                    )

    def training_tables(self) -> dict[str, TrainingTable]:
        """Return each party's table with its training rows."""
        return {party: TrainingTable(table, self.sides[party][0]) for party, table in self.tables.items()}

    def describe(self) -> dict[str, list[ColumnSummary]]:
        """Return the column summaries that this site contributes for each party's table, targets first."""

        def summaries(party: str, table: RawTable) -> Iterable[ColumnSummary]:
            rows, _ = self.sides[party]
            people = self.people.get(party)
            for target in table.targets:
                yield ColumnSummary.of_target(target, self.task, declared=bool(self.rules.positive))
            people = None if people is None else people[rows]
            for column in table.features:
                summary = ColumnSummary.of(column.rows(rows), self.least, people)
                require_one_hot_fits(column.name, len(summary.words), len(column.values))
                yield summary

        return {party: [*summaries(party, table)] for party, table in self.tables.items()}

    def with_words(self, names: Collection[str]) -> RawSiteTables:
        """Return a copy whose tables are read again with the columns ``names`` as text."""

        def reread(table: RawTable) -> RawTable:
            return table if table.again is None else table.again(names)

        tables = {party: reread(table) for party, table in self.tables.items()}
        return replace(self, tables=tables, shared=[reread(table) for table in self.shared])

    def with_numbers(self, names: Collection[str]) -> RawSiteTables:
        """Return a copy in which bands such as "<5" are numbers in the columns ``names``."""
        tables = {party: table.with_numbers(names) for party, table in self.tables.items()}
        # The remarks that the conversion has appended.
        noted = {party: tables[party].remarks[len(table.remarks) :] for party, table in self.tables.items()}
        notes = (*self.notes, *(f"{party}: {line}" for party, lines in noted.items() for line in lines))
        return replace(self, tables=tables, notes=notes)

    def sums(self, recipe: Preprocessor, *, centred: bool) -> NDArray[np.float64]:
        """Return this site's (count, sum) for each feature and then each target, over the training rows.

        With ``centred``, the sum is of squared differences from the mean in ``recipe``. Text columns get
        zeros.
        """
        means = np.array([feature.mean for feature in (*recipe.features, *recipe.targets)])
        sums = np.zeros((len(means), 2))
        for table in self.training_tables().values():
            profile = table.profile(recipe.features, targets=recipe.task == "regression")
            totals = profile.squares_about(means) if centred else profile.count * profile.mean
            sums += np.stack([profile.count, totals], 1)
        return sums

    def prepared(self, recipe: Preprocessor) -> LocalData:
        """Apply the preprocessing ``recipe`` to this site's tables, and return samples and warnings."""
        recipe = recipe.for_site(self.rules)
        for table in self.tables.values():
            require_same_encoding(recipe, table, self.rules.encoding)
        if recipe.plain:  # The checks of such tables belong to their first reading.
            return replace(self.samples(recipe), notes=(*self.notes, *recipe.remarks))
        return self._with_notes(*self._checked_samples(recipe), recipe)

    def samples(self, recipe: Preprocessor) -> LocalData:
        """Apply the preprocessing ``recipe`` to this site's tables, without any check or note."""

        def source(table: RawTable, rows: Any, people: Int64Array | None) -> Source | None:
            if not len(rows):
                return None
            y = recipe.y(*(target.rows(rows) for target in table.targets))
            if recipe.plain and recipe.task == "regression":
                y = y[:, None]  # The user's functions get (b, 1), whether or not the numbers are scaled.
            return ArraySource(recipe.x(table, rows), y, people=None if people is None else people[rows])

        parties = {}
        for party, table in self.tables.items():
            train, held = (source(table, rows, self.people.get(party)) for rows in self.sides[party])
            if train is None:
                raise DataError(f"{party} has no row with a value of {recipe.target.name!r}")
            parties[party] = LocalParty(train, held, recipe.columns)

        # The shared test set has the rows with a target and, if the table shows people, with a person.
        shared = [
            source(table, np.flatnonzero(~table.unlabelled & (people is None or people != UNKNOWN)), people)
            for table, people in zip_longest(self.shared, self.shared_people)
        ]
        test = ConcatSource([samples for samples in shared if samples is not None]) if shared else None
        return LocalData(self.name, parties, recipe.classes, test, provenance=FITTED)

    def _checked_samples(self, recipe: Preprocessor) -> tuple[LocalData, dict[str, list[Finding]]]:
        """Return the samples, and what each party's table shows without communication."""
        data = self.samples(recipe)
        findings = {}
        for party, table in self.training_tables().items():
            train = data.parties[party].train
            findings[party] = [*table.findings(recipe, *train.rows(np.arange(len(train))))]
        return data, findings

    def _with_notes(
        self, data: LocalData, findings: Mapping[str, Sequence[Finding]], recipe: Preprocessor
    ) -> LocalData:
        notes = [*self.notes, *recipe.remarks]
        for party, table in self.training_tables().items():
            notes += [f"{party}: {line}" for line in table.outcome_notes(recipe)]
            notes += warning_lines(party, findings[party])
        return replace(data, notes=tuple(notes))

    def alone(self, *, complete: bool = False) -> tuple[LocalData, Preprocessor]:
        """Fit and apply the preprocessing on this site's tables alone. See :func:`fit_preprocessing`."""
        return fit_preprocessing(self, lambda message: [message], ONE_SITE.sum, complete=complete)


def fit_preprocessing(
    tables: RawSiteTables, tell: GatherJson, sum_up: SumOverSites, *, complete: bool = True
) -> tuple[LocalData, Preprocessor]:
    """Fit one preprocessing across all sites, and apply it to this site's tables.

    Every site must call this. Each derives the same preprocessing from the shared names and sums.

    Args:
        tables: This site's raw tables.
        tell: Gathers one JSON dictionary from every site.
        sum_up: Sums a float64 or int64 array over all sites.
        complete: Whether the sites have all tables of the run, so that every positive value must occur.

    Returns:
        This site's samples, and the fitted preprocessing.

    Raises:
        DataError: If the sites' columns are incompatible, a declaration names a column or a positive value
            that no table has, or no usable feature remains.
    """
    # Agree on the common columns, and on the names of the outcomes.
    described = tables.describe()
    joint = JointColumns.gather(described, tables.least, tell, sum_up)
    if joint.sites.several:
        tables.require_shareable_classes()
    outcomes = agree_on_rules(tables.rules, [*tables.tables.values()], joint, complete=complete)

    # Where the sites have read a column with different types, all of them convert it to one type.
    summaries = joint.types(described)
    measured = [summary.name for summary in summaries if summary.mixes_measurements and not summary.target]
    if measured:
        tables = tables.with_numbers(measured)
        described = tables.describe()
        summaries = joint.types(described)
    if text_columns := [normalise_name(summary.name) for summary in summaries if summary.as_words]:
        tables = tables.with_words(text_columns)
        described = tables.describe()
        summaries = joint.types(described)
    summaries = joint.with_categories(summaries, described)

    # Fit the preprocessing, unless the categories of all sites together are too many for this site's tables.
    training = tables.training_tables()
    rows = max((len(table.target.values) for table in (*tables.tables.values(), *tables.shared)), default=0)
    for summary in summaries:
        categories = 0 if summary.target else len(summary.words)
        require_one_hot_fits(summary.name, categories, rows)
    recipe = fit(summaries, joint, [*training.values()], tables.task, outcomes).for_site(tables.rules)
    tables = replace(tables, shared=[*map(recipe.as_fitted, tables.shared)])

    # Make the samples and check them. The other sites learn only which columns have warnings.
    data, findings = tables._checked_samples(recipe)
    for party, finding in compare_tables(training, described, recipe, joint.sites, targets=outcomes.alike):
        findings[party].append(finding)
    if outcomes.unmatched:
        absent = f"has no {few(outcomes.unmatched)}"
        advice = "each value of data.positive must occur at some site"
        findings[next(iter(findings))].append(Finding(recipe.target.name, absent, advice))
    names = [*dict.fromkeys([*(summary.name for summary in summaries), *recipe.columns])]
    all_findings = (finding for party_findings in findings.values() for finding in party_findings)
    warned = warned_columns(names, all_findings, joint.sites)
    recipe = replace(recipe, remarks=(*recipe.remarks, *warned))
    return tables._with_notes(data, findings, recipe), recipe
