"""Finds the person of each row of a table, and keeps identifiers and row counters out of its features."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from hpc_fl.data.people import UNKNOWN, people_per_value
from hpc_fl.data.source import Int64Array
from hpc_fl.errors import few
from hpc_fl.tables.checks.identifiers import MIN_ROWS_OF_CERTAIN_COUNTER, Finding, find_identifiers
from hpc_fl.tables.person_codes import person_codes
from hpc_fl.tables.readers.names import ALL, column_key
from hpc_fl.tables.readers.raw import RawColumn, RawTable

_NAMED_FINDINGS: Final = 8
_AS_THEY_ARE: Final = "but is a feature, because the table holds only numbers: name it in data.exclude"
_NEARLY_ALL: Final = 0.9


@dataclass(frozen=True)
class Screened:
    """The result of screening one table.

    Attributes:
        people: Each row's person, or None if every row counts as one.
        dropped: The keys of the columns that must not be features.
        warnings: Sentences for the site, which name columns but quote no cell.
        avoidable: Whether a confirmed finding stays a feature only because the table is not preprocessed.
        refusal: Why the table cannot be split by row, if a repeated identifier is undeclared.
    """

    people: Int64Array | None = None
    dropped: frozenset[str] = frozenset()
    warnings: tuple[str, ...] = ()
    avoidable: bool = False
    refusal: str = ""


@dataclass(frozen=True)
class Screening:
    """The settings that decide what becomes of a detected identifier or row counter.

    Attributes:
        features: The features that the user named. Numbers among them stay features.
        categorical: The columns that the user declared as categories.
        drops: Whether the sites fit a preprocessing, so that one site can exclude a column for all.
        kept: The features with which a resumed run began, which no finding changes.
        exclude: The columns that the user excluded.
    """

    features: Sequence[str] = ()
    categorical: Sequence[str] = ()
    drops: bool = True
    kept: Collection[str] | None = None
    exclude: Sequence[str] = ()

    def screen(
        self,
        columns: Sequence[RawColumn],
        targets: Sequence[RawColumn],
        ids: RawColumn | None,
        unused: Sequence[RawColumn] = (),
    ) -> Screened:
        """Screen one table.

        Args:
            columns: Its feature columns.
            targets: Its targets.
            ids: Its ``data.subject`` column, if there is one.
            unused: Some of its other columns, which may show that rows belong to one person.
        """
        categorical = {*map(column_key, self.categorical)}
        findings = find_identifiers([*columns, *unused], targets, categorical)
        used = {id(column) for column in columns}
        undeclared = next(filter(self._is_undeclared_identifier, findings), None) if ids is None else None

        # Each row's person comes from the declared subject, or else from the likeliest identifier.
        warnings = []
        if ids is not None:
            people = person_codes(ids)
            findings = _besides_subject(
                [finding for finding in findings if id(finding.column) in used], people
            )
            if unknown_rows := int((people == UNKNOWN).sum()):
                warnings.append(f"{unknown_rows} rows have no {ids.name!r} (data.subject), and are not used")
        elif person := next((finding for finding in findings if finding.role != "counter"), None):
            people = _with_unknown_as_one(person_codes(person.column))
            warnings.append(_suggest_subject(person, len(people)))
        else:
            people = None

        # Decide for each detected feature whether it stays. Columns with the same fate share a warning.
        findings = [
            finding for finding in findings if id(finding.column) in used and finding.role != "suspected"
        ]
        fates: dict[tuple[str, str], list[str]] = {}
        dropped: set[str] = set()
        avoidable = False
        for finding in findings:
            stays, why = self._fate(finding, no_others=len(findings) == len(columns))
            avoidable |= why == _AS_THEY_ARE and finding.confirmed
            what = "only numbers the rows" if finding.role == "counter" else "seems to identify people"
            fates.setdefault((what, why), []).append(repr(finding.column.name))
            if not stays:
                dropped.add(column_key(finding.column.name))
        warnings += [f"{few(names, _NAMED_FINDINGS)} {what}, {why}" for (what, why), names in fates.items()]
        refusal = "" if undeclared is None else _refusal(undeclared)
        return Screened(people, frozenset(dropped), tuple(warnings), avoidable, refusal)

    def _is_undeclared_identifier(self, finding: Finding) -> bool:
        """Return whether a column is a repeated identifier, and no setting says what else it is."""
        if finding.role not in ("named", "repeated"):
            return False
        declared = [*self.exclude, *self.categorical]
        if finding.column.kind != "text":
            if tuple(self.features) == ALL and not finding.confirmed:
                return False
            declared += self.features
        return column_key(finding.column.name) not in map(column_key, declared)

    def _fate(self, finding: Finding, *, no_others: bool) -> tuple[bool, str]:
        """Return whether a detected column stays a feature, and a clause that says so."""
        if self.kept is not None:
            stays = column_key(finding.column.name) in self.kept
            return stays, "but stays a feature, as when the run began" if stays else "and is not a feature"
        if finding.column.kind == "text":
            return False, (
                "and is not a feature, so that its values stay at this site (if they are categories, name "
                "the column in data.categorical or list them in data.categories)"
            )
        if reason := self._reason_to_keep(finding, no_others=no_others):
            return True, f"but is a feature, because {reason}"
        if self.drops:
            return False, "and is not a feature (data.features can select it)"
        return True, _AS_THEY_ARE

    def _reason_to_keep(self, finding: Finding, *, no_others: bool) -> str:
        """Return why a detected numeric column stays a feature under a preprocessing, or ""."""
        if tuple(self.features) == ALL or column_key(finding.column.name) in map(column_key, self.features):
            return "data.features selects it"
        if no_others and not finding.confirmed:
            return "the table has no other"
        if finding.role == "counter" and finding.distinct < MIN_ROWS_OF_CERTAIN_COUNTER:
            return "few rows may do so by chance (data.exclude removes it)"
        return ""


def _besides_subject(findings: Sequence[Finding], people: Int64Array) -> list[Finding]:
    """Drop the findings that are groups of subjects, such as a medical practice, rather than people."""
    subjects = len(np.unique(people))

    def groups_subjects(candidate: Finding) -> bool:
        if candidate.role != "repeated" or candidate.distinct >= _NEARLY_ALL * subjects:
            return False
        if candidate.column.kind != "text":
            return True
        # Categories are sent to other sites, so text needs more proof: the subject might be a visit, and this
        # column the person. Nearly every subject must have one value, and subjects must have several rows.
        _, people_counts = people_per_value(candidate.column.values, people)
        pairs = people_counts.sum()
        return not candidate.confirmed and bool(_NEARLY_ALL * pairs <= subjects < _NEARLY_ALL * len(people))

    return [finding for finding in findings if not groups_subjects(finding)]


def _with_unknown_as_one(people: Int64Array) -> Int64Array:
    """Count all rows without a detected identifier as one person, which can only lower a count."""
    return np.where(people == UNKNOWN, 0, people)


def _refusal(person: Finding) -> str:
    name = person.column.name
    feature_key = "data.categorical" if person.column.kind == "text" else "data.features"
    return (
        f"{name!r} seems to identify people, with {person.distinct} values in {len(person.column.values)} "
        "rows. A split by row would train on the people whom it holds out, and the scores would be too good. "
        f"To keep each person's rows together, set data.subject={name!r}. To split by row, name the column "
        f"in data.exclude, or in {feature_key} if it is an ordinary feature. If its values are sites, set "
        f"data.party={name!r} to make each a party."
    )


def _suggest_subject(person: Finding, rows: int) -> str:
    name = person.column.name
    if person.role == "suspected":
        seen = f"rows with the same {name!r} have the same outcome, as if they were one person's"
        advice = "name the column that identifies a person as data.subject"
    else:
        seen = f"{name!r} has {person.distinct} values in {rows} rows"
        advice = f"set data.subject={name!r}"
    return (
        f"{seen}. If a person has several rows, {advice}; otherwise one person's rows are both trained on "
        f"and held out, and the scores are too good. If the values are sites, set data.party={name!r}"
    )


def without_columns(table: RawTable, keys: Collection[str]) -> RawTable:
    """Return a table without the features that ``keys`` name, also when it is read again."""
    if not keys:
        return table
    again = table.again
    return replace(
        table,
        features=tuple(column for column in table.features if column_key(column.name) not in keys),
        again=None if again is None else lambda names: without_columns(again(names), keys),
    )
