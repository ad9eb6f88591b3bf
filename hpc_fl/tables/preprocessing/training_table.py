"""The training rows of a site's tables, and the checks of their columns under a fitted preprocessing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.source import Array
from hpc_fl.errors import few
from hpc_fl.tables.checks.column_warnings import Finding, leaking_inputs, missing_codes, telling_gaps
from hpc_fl.tables.checks.site_comparison import shifted_codes, unlike_categories, unlike_the_others
from hpc_fl.tables.preprocessing.anonymous_union import Sites
from hpc_fl.tables.preprocessing.column_summary import ColumnSummary
from hpc_fl.tables.preprocessing.preprocessor import Feature, Preprocessor
from hpc_fl.tables.preprocessing.profile import Floats, Moments, Profile
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.raw import RawColumn, RawTable


def column_names(table: RawTable) -> tuple[str, ...]:
    """Return the names of all columns of a table's file, or else of those that the table holds."""
    return table.names or tuple(column.name for column in (*table.features, *table.targets))


@dataclass(frozen=True)
class TrainingTable:
    """One party's table, and the indices of its training rows."""

    table: RawTable
    rows: NDArray[np.int64]

    @cached_property
    def _by_key(self) -> dict[str, RawColumn]:
        return {column_key(column.name): column for column in self.table.features}

    def columns(self, features: Sequence[Feature]) -> list[RawColumn]:
        """Return the columns of ``features`` and then the targets, with all their rows."""
        return [*(self._by_key[column_key(feature.name)] for feature in features), *self.table.targets]

    def _numbers(self, features: Sequence[Feature]) -> list[Floats | None]:
        return [None if column.kind == "text" else column.values for column in self.columns(features)]

    def profile(self, features: Sequence[Feature], *, targets: bool) -> Profile:
        """Profile ``features`` and then the targets. Without ``targets``, these count as text."""
        numbers = self._numbers(features)
        if not targets:
            numbers[len(features) :] = [None] * len(self.table.targets)
        return Profile.of(numbers, self.rows)

    def findings(self, recipe: Preprocessor, x: Array, y: Array) -> Iterator[Finding]:
        """Check the table without communication, given the samples that ``recipe`` makes of its rows."""
        described = (*recipe.features, *recipe.targets)
        names = [feature.name for feature in described]
        profile = self.profile(recipe.features, targets=True)
        yield from missing_codes(names, self._numbers(recipe.features), profile)
        yield from unlike_the_others(names, profile, _moments(described))

        columns = zip(recipe.features, self.columns(recipe.features), strict=False)
        gaps = [(feature.name, column.gaps[self.rows]) for feature, column in columns if feature.gaps]
        for target, values in zip(recipe.targets, y.reshape(len(x), -1).T, strict=True):
            yield from telling_gaps(gaps, target.name, values)
            yield from leaking_inputs(recipe.columns, x, target.name, values)

    def outcome_notes(self, recipe: Preprocessor) -> Iterator[str]:
        """Say which values of the targets count as positive and as negative, if that is declared."""
        if recipe.has_positive:
            for target in self.table.targets:
                by_outcome: dict[bool, list[str]] = {True: [], False: []}
                for word in target.as_text().words:
                    by_outcome[recipe.rules.is_positive(word)].append(word)
                yes, no = (few(words) or "no row" for words in by_outcome.values())
                yield f"{target.name!r} is positive for {yes}, and negative for {no}"


def _moments(described: Sequence[Feature]) -> Moments:
    """Return the pooled moments that a preprocessing holds. Text has a count of 0."""
    # A column that is constant but for its missing values is stored with a divisor of 1.
    rows = [
        (feature.count, feature.mean, 0 if feature.gaps and feature.deviation == 1 else feature.deviation)
        for feature in described
    ]
    return Moments(*np.array(rows, np.float64).T)


def compare_tables(
    tables: Mapping[str, TrainingTable],
    described: Mapping[str, Sequence[ColumnSummary]],
    recipe: Preprocessor,
    sites: Sites,
    *,
    targets: bool,
) -> list[tuple[str, Finding]]:
    """Compare the codes and categories of this site's tables with those of all tables (collective).

    Args:
        tables: Each party's table.
        described: The summaries that each party shared.
        recipe: The fitted preprocessing.
        sites: Sums and unions over the sites.
        targets: Whether all sites are expected to code their targets alike.

    Returns:
        Pairs of a party and a finding.
    """
    columns = (*recipe.features, *recipe.targets)
    profiles = {party: table.profile(recipe.features, targets=targets) for party, table in tables.items()}
    findings = [*shifted_codes([column.name for column in columns], profiles, sites)]

    # The categories of all text columns share one vector, in which each column begins at its start.
    texts = [index for index, column in enumerate(columns) if column.words]
    starts = [0, *accumulate(len(columns[index].words) for index in texts)]
    counts_by_party = {
        party: _category_rows(tables[party], described[party], recipe, texts) for party in tables
    }
    # For each category: its rows, and the number of tables that share it.
    totals = np.zeros((2, starts[-1]), np.int64)
    for counts in counts_by_party.values():
        totals += np.array([counts.clip(0), counts > 0])
    rows, sharing = sites.sum(totals)

    for party, counts in counts_by_party.items():
        for index, start, stop in zip(texts, starts, starts[1:], strict=False):
            part = slice(start, stop)
            feature = columns[index]
            unlike = unlike_categories(feature.name, feature.words, counts[part], rows[part], sharing[part])
            findings += ((party, finding) for finding in unlike)
    return findings


def _category_rows(
    table: TrainingTable, described: Sequence[ColumnSummary], recipe: Preprocessor, texts: Sequence[int]
) -> NDArray[np.int64]:
    """Return an entry for each category of the columns whose indices are ``texts``, concatenated.

    The entry is the number of training rows if this table has shared the category's name, 0 if the table has
    the category but has withheld its name, and -1 if the table lacks it.
    """
    shared = {column_key(summary.name): summary.words for summary in described}
    encodings = (*recipe.features, *recipe.targets)
    columns = table.columns(recipe.features)
    parts = [np.zeros(0, np.int64)]
    for index in texts:
        feature = encodings[index]
        column = columns[index]
        words = shared[column_key(column.name)]
        # An unknown word has the code -1, for which ``named`` has a spare last entry.
        named = np.zeros(len(feature.words) + 1, bool)
        named[feature.codes(RawColumn(column.name, "text", np.arange(float(len(words))), words))] = True
        # Adding 1 moves the code -1 into a first bin, which is then dropped.
        codes = feature.codes(column)
        counts = np.bincount(codes[table.rows] + 1, minlength=len(named))[1:]
        if index >= len(recipe.features):  # Class counts are not shared here.
            counts = np.ones_like(counts)
        occurs = np.bincount(codes + 1, minlength=len(named))[1:] > 0
        parts.append(np.where(named[:-1], counts, occurs - 1))
    return np.concatenate(parts)
