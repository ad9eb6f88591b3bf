"""One site's table in vertical federated learning, whose rows are matched with other sites' rows by an id."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from pathlib import Path
from typing import Self

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.local import LocalData
from hpc_fl.data.people import normalise_id
from hpc_fl.data.source import Array, Int64Array
from hpc_fl.errors import DataError
from hpc_fl.tables.checks.screening import Screening, without_columns
from hpc_fl.tables.person_codes import person_codes
from hpc_fl.tables.preprocessing.column_rules import NO_RULES, ColumnRules
from hpc_fl.tables.preprocessing.prepare import RawSiteTables
from hpc_fl.tables.preprocessing.preprocessor import Preprocessor, Task
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.raw import KnownType, RawColumn, RawTable
from hpc_fl.tables.readers.typed import open_table
from hpc_fl.tables.site_files import notes_on_files

TRAINED, HELD_OUT, ASKED = range(3)
"""The splits of rows: training rows, test rows, and unlabelled rows whose target is to be predicted."""


@dataclass(frozen=True)
class AlignedRows:
    """One site's preprocessed samples of the rows that all sites share.

    Attributes:
        x: The features of each split: ``TRAINED``, ``HELD_OUT`` and ``ASKED``.
        y: The targets of the first two splits. They are placeholders if another site owns the target.
        recipe: The preprocessing that produced them.
        notes: Remarks and warnings about the table.
        held_out_people: The person of each held-out row, if the table has a subject column.
    """

    x: Sequence[Array]
    y: Sequence[Array]
    recipe: Preprocessor
    notes: tuple[str, ...]
    held_out_people: Int64Array | None = None


@dataclass(frozen=True)
class VerticalTable:
    """One site's columns in vertical federated learning, with an id for each row.

    Attributes:
        name: The site's name.
        ids: Each row's id, as written in the file.
        features: The site's feature columns.
        target: The target column at the label owner, and None at other sites.
        wanted: The target column's name.
        task: Whether the target holds classes or numbers.
        share: The fraction of rows to hold out.
        least: The number of rows that a category needs to become a feature.
        notes: What was assumed to read the file.
        rules: The user's declarations about the columns.
        names: The names of all columns in the file.
        subjects: The column that identifies a person, if the file has it. Several rows may share a person.
        screening: Decides what becomes of identifiers and row counters among the features.
        by_person: Whether a subject is declared, by which the label owner then splits the rows.
    """

    name: str
    ids: Sequence[str]
    features: tuple[RawColumn, ...]
    target: RawColumn | None
    wanted: str
    task: Task = "classification"
    share: float = 0.2
    least: int = 5
    notes: tuple[str, ...] = ()
    rules: ColumnRules = NO_RULES
    names: tuple[str, ...] = ()
    subjects: RawColumn | None = None
    screening: Screening = field(default_factory=Screening)
    by_person: bool = False

    @classmethod
    def read(
        cls,
        name: str,
        path: Path,
        id_: str,
        target: str,
        features: Sequence[str] = (),
        decimal: str | None = None,
        *,
        task: Task = "classification",
        share: float = 0.2,
        least: int = 5,
        rules: ColumnRules = NO_RULES,
        subject: str | None = None,
        legacy: bool = False,
    ) -> Self:
        """Read a site's table, dropping the rows without an id, and the label owner's without a subject.

        Args:
            name: The site's name.
            path: The file.
            id_: The id column.
            target: The target column, which only the label owner's file has.
            features: The feature columns. If empty, all other columns.
            decimal: The decimal mark. None infers it from the cells.
            task: Whether the target holds classes or numbers.
            share: The fraction of rows to hold out.
            least: The number of people that a category needs to become a feature.
            rules: The user's declarations about the columns.
            subject: The column that identifies a person, which the label owner's file must have.
            legacy: Read cells as the releases up to run format 3 did.

        Raises:
            DataError: If the file cannot be read, or an id occurs in several rows.
        """
        table, labels, subjects = _read_columns(path, id_, target, subject, features, decimal, rules, legacy)

        # The table's target column holds the ids.
        notes = [*table.remarks]
        absent = table.target.gaps
        if without_id := int(absent.sum()):
            notes.append(f"{without_id} rows without an id are left out")
        if labels is not None and subjects is not None:
            without_subject = int((subjects.gaps & ~absent).sum())
            if without_subject:
                notes.append(
                    f"warning: {without_subject} rows have no {subject!r} (data.subject), and are not used"
                )
                absent = absent | subjects.gaps

        kept = np.flatnonzero(~absent)
        ids = [table.target.words[int(code)] for code in table.target.values[kept]]
        _require_distinct(path, id_, ids, kept)
        return cls(
            name,
            ids,
            tuple(column.rows(kept) for column in table.features),
            None if labels is None else labels.rows(kept),
            target,
            task,
            share,
            least,
            tuple(notes_on_files({path: notes})),
            rules,
            table.names,
            None if subjects is None else subjects.rows(kept),
            Screening(features, rules.categorical),
            by_person=subject is not None,
        )

    @property
    def repeated_identifier(self) -> str:
        """See :class:`LocalData`."""
        if self.by_person:
            return ""
        refusal = self.screening.screen(self.features, [self._task_and_target[1]], None).refusal
        return refusal and f"{self.name}: {refusal}"

    def training_people(self) -> int:
        """Return the number of people in the table, which bounds those who are trained on."""
        return len(self.ids) if self.subjects is None else len(np.unique(person_codes(self.subjects)))

    def sides(self, rows: NDArray[np.int64]) -> NDArray[np.int8]:
        """Assign each of ``rows`` to ``TRAINED``, ``HELD_OUT`` or, if its target is missing here, ``ASKED``.

        A hash of the subject, or else of the id, decides, so that adding rows never moves a training row to
        the test set.
        """
        # Each row draws a number in [0, 1): a hash of 64 bits, or a person's code of 63.
        if self.subjects is None:
            names = (normalise_id(self.ids[row]).encode() for row in rows)
            hashes = [blake2b(name, digest_size=8, person=b"hpc_fl sides").digest() for name in names]
            drawn = np.frombuffer(b"".join(hashes), np.uint64) * 2.0**-64
        else:
            drawn = person_codes(self.subjects)[rows] * 2.0**-63

        splits = np.where(drawn < self.share, HELD_OUT, TRAINED).astype(np.int8)
        labelled = ~self._task_and_target[1].rows(rows).gaps
        # If no labelled row is held out by chance, the one with the lowest hash is.
        if self.share and labelled.any() and not (splits[labelled] == HELD_OUT).any():
            splits[drawn == drawn[labelled].min()] = HELD_OUT
        return np.where(labelled, splits, ASKED).astype(np.int8)

    def made(
        self, rows: NDArray[np.int64], sides: NDArray[np.int8], recipe: Preprocessor | None = None
    ) -> AlignedRows:
        """Preprocess ``rows`` into samples, split as ``sides`` says.

        The preprocessing is fitted to the training rows, unless a stored ``recipe`` is given.
        """
        unprepared = self._unprepared(rows, sides, recipe)
        table = unprepared.tables[self.name]
        warnings = list[str]()
        if recipe is None:
            data, recipe = unprepared.alone(complete=True)
        else:
            recipe = recipe.for_site(unprepared.rules)
            data = unprepared.prepared(recipe)
            warnings = [f"{line} ({self.name})" for line in recipe.strange(table)]

        parts = [np.flatnonzero(sides == side) for side in (TRAINED, HELD_OUT, ASKED)]
        x = recipe.x(table)
        y = [recipe.y(table.target.rows(part)) for part in parts[:ASKED]]
        people = unprepared.people.get(self.name)
        held_out = None if people is None else people[parts[HELD_OUT]]
        return AlignedRows([x[part] for part in parts], y, recipe, (*warnings, *data.notes), held_out)

    @property
    def _task_and_target(self) -> tuple[Task, RawColumn]:
        """The task and the target column, or a regression on zeros if another site owns the target."""
        if self.target is None:
            return "regression", RawColumn(self.wanted, "number", np.zeros(len(self.ids)))
        if self.task == "regression":
            return self.task, self.target.numbers or self.target
        return self.task, self.target

    def _unprepared(
        self, rows: NDArray[np.int64], sides: NDArray[np.int8], recipe: Preprocessor | None = None
    ) -> RawSiteTables:
        """Return ``rows`` as a site's raw table, split as ``sides`` says and without detected identifiers.

        With a stored ``recipe``, the columns keep the types and the selection with which the run began.
        """
        task, target = self._task_and_target
        whole = RawTable(tuple(self.features), target)
        kept: set[str] | None = None
        if recipe is not None:
            whole = recipe.as_fitted(whole)
            kept = {column_key(feature.name) for feature in recipe.features}
        screened = replace(self.screening, kept=kept).screen(whole.features, [whole.target], self.subjects)

        features = tuple(column.rows(rows) for column in whole.features)
        table = RawTable(features, whole.target.rows(rows), names=self.names)
        rules = self.rules.within(self.names)
        return RawSiteTables(
            self.name,
            {self.name: without_columns(table, screened.dropped)},
            (),
            task,
            self.share,
            self.least,
            (*self.notes, *(f"warning: {self.name}: {line}" for line in screened.warnings)),
            {self.name: (np.flatnonzero(sides == TRAINED), np.flatnonzero(sides == HELD_OUT))},
            rules=rules if self.target is not None else replace(rules, positive=()),
            people={} if screened.people is None else {self.name: screened.people[rows]},
        )

    def alone(self) -> tuple[LocalData, Preprocessor]:
        """Preprocess all rows without other sites, for inspection. An absent target becomes zeros."""
        rows = np.arange(len(self.ids))
        return self._unprepared(rows, self.sides(rows)).alone()


def _read_columns(
    path: Path,
    id_: str,
    target: str,
    subject: str | None,
    features: Sequence[str],
    decimal: str | None,
    rules: ColumnRules,
    legacy: bool,
) -> tuple[RawTable, RawColumn | None, RawColumn | None]:
    """Return the features with the ids as their target, and the target and the subject if they exist."""
    verbatim = KnownType("text", verbatim=not legacy)
    known = dict.fromkeys(rules.categorical, KnownType("text")) | {id_: verbatim}
    if subject is not None:
        known[subject] = verbatim
    options = rules.options(None, legacy)
    table = open_table(path, id_, features, decimal, known, blank_rows=True, options=options)
    present = {*map(column_key, table.names)}

    def read(name: str) -> RawColumn:
        if column_key(name) == column_key(id_):
            return table.target
        return open_table(
            path, name, (id_,), decimal, known, blank_rows=True, options=replace(options, exclude=())
        ).target

    labels = read(target) if column_key(target) in present else None
    has_subject = subject is not None and column_key(subject) in present
    if subject is not None and labels is not None and not has_subject:
        raise DataError(
            f"{path} has no column {subject!r} (data.subject), which the site with the target needs, "
            "because it chooses the held-out rows"
        )
    subjects = read(subject) if subject is not None and has_subject else None
    return without_columns(table, {column_key(target), column_key(subject or target)}), labels, subjects


def _require_distinct(path: Path, id_: str, ids: Sequence[str], rows: NDArray[np.int64]) -> None:
    normalised = [*map(normalise_id, ids)]
    counts = Counter(normalised)
    if repeated := sum(count > 1 for count in counts.values()):
        row_number = int(rows[normalised.index(counts.most_common(1)[0][0])]) + 1
        raise DataError(
            f"{path}: {repeated} values of {id_!r} are in more than one row, as that of row {row_number}: "
            "expected one row for each"
        )
