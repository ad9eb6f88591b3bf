"""A site's files: which ones there are, their parties' names, and each party's train/test split."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np

from hpc_fl.data.local import LocalData, LocalParty
from hpc_fl.data.people import UNKNOWN
from hpc_fl.data.precision import in_float64
from hpc_fl.data.provenance import AS_GIVEN
from hpc_fl.data.source import ArraySource, ConcatSource, Int64Array, Source
from hpc_fl.data.splits.split import PROVENANCE, Sides, SplitRule, split_people, split_rows
from hpc_fl.errors import DataError, few
from hpc_fl.tables.checks.screening import Screened
from hpc_fl.tables.readers.parts import TableFile, TablePart

_WARNING: Final = "warning: "


@dataclass(frozen=True)
class SiteFiles:
    """A site's files, and the way in which its parties split theirs.

    Attributes:
        party_files: One file, or one part of a table, for each party.
        shared: The files of the test set that all parties share.
        site: The party's name, or a prefix of several parties' names.
        share: The fraction of each party's rows, or of its people, that is held out.
        split: See :data:`hpc_fl.data.splits.split.SplitRule`.
        grows: Rows may be added later, and no row may then move between training and test samples.
        subject: The column that identifies a person, whose rows stay on one side of the split.
        legacy: Name parties as the releases up to run format 3 did.
        splits_again: Whether the run also holds out some of each party's training rows.
    """

    party_files: Sequence[TableFile]
    shared: Sequence[TableFile]
    site: str | None
    share: float
    split: SplitRule
    grows: bool
    subject: str | None
    legacy: bool
    splits_again: bool = False

    @property
    def paths(self) -> list[TableFile]:
        """All files."""
        return [*self.party_files, *self.shared]

    @property
    def name(self) -> str:
        """The name of the site's data."""
        return self.site or "files"

    @cached_property
    def party_names(self) -> dict[TableFile, str]:
        """Each file's party: its stem, or, if files share a stem, its path below their common folder."""
        if self.site is not None and len(self.party_files) == 1:
            return {self.party_files[0]: self.site}
        stems = Counter(path.stem for path in self.party_files)
        whole_files = [path for path in self.party_files if not isinstance(path, TablePart)]
        folders = [path.absolute().parent for path in whole_files]
        common = os.path.commonpath(folders) if folders else ""
        prefix = "" if self.site is None else f"{self.site}/"

        def name(path: TableFile) -> str:
            if isinstance(path, TablePart) or stems[path.stem] == 1:
                return path.stem
            return str(path) if self.legacy else os.path.relpath(path, common)

        return {path: prefix + name(path) for path in self.party_files}

    def parties(
        self,
        sources: Mapping[TableFile, Source],
        screened: Mapping[TableFile, Screened],
        columns: tuple[str, ...],
    ) -> LocalData:
        """Split each party's samples, and join the shared test samples."""

        def part(path: TableFile, rows: Int64Array) -> Source:
            source = sources[path]
            people = screened[path].people
            if people is None and len(rows) == len(source):
                return source
            samples = in_float64(source, targets=True).rows(rows)
            return ArraySource(*samples, people=None if people is None else people[rows])

        parties = {}
        for path, (train, held_out) in zip(self.party_files, self._sides(sources, screened), strict=True):
            require_training_rows(str(path), train, self.subject)
            test = part(path, held_out) if len(held_out) else None
            parties[self.party_names[path]] = LocalParty(part(path, train), test, columns)

        shared = [
            part(path, rows_with_people(screened[path].people, len(sources[path]))) for path in self.shared
        ]
        # Without labels, a stratified split depends only on the rows' positions, and so on no private value.
        has_labels = sources[self.party_files[0]].labels is not None
        by_position = self.split == "stratified" and not has_labels and not self.grows
        provenance = PROVENANCE[self.split] if self.share and not by_position else AS_GIVEN
        test = ConcatSource(shared) if shared else None
        refusal = self.repeated_identifier(screened)
        return LocalData(self.name, parties, test=test, provenance=provenance, repeated_identifier=refusal)

    def repeated_identifier(self, screened: Mapping[TableFile, Screened]) -> str:
        """Return the refusal of the first table that has a repeated identifier and is split by row, or ""."""
        if not self.share and not self.splits_again:
            return ""
        return next((f"{path}: {why}" for path in self.party_files if (why := screened[path].refusal)), "")

    def _sides(
        self, sources: Mapping[TableFile, Source], screened: Mapping[TableFile, Screened]
    ) -> list[Sides]:
        """Return each party's (training rows, held-out rows), split by person if there is a subject."""
        if self.subject is None:
            return [
                split_rows(sources[path], self.share, self.split, grows=self.grows)
                for path in self.party_files
            ]
        people = [codes for path in self.party_files if (codes := screened[path].people) is not None]
        labels = [classes for path in self.party_files if (classes := sources[path].labels) is not None]
        independent = self.grows or self.split == "content"
        strata = labels if labels and self.split == "stratified" else None
        return split_people(people, strata, self.share, independent=independent)

    def notes(
        self, remarks: Mapping[TableFile, Sequence[str]], screened: Mapping[TableFile, Screened]
    ) -> list[str]:
        """Return the remarks on how the files were read, and the warnings about their people."""
        prefix = f"{self.site}: " if self.site else ""
        lines = {
            path: [*remarks.get(path, ()), *(f"{_WARNING}{line}" for line in screened[path].warnings)]
            for path in self.paths
        }
        overlap_warnings = (f"{_WARNING}{prefix}{line}" for line in self._people_in_both(screened))
        return [*notes_on_files(lines, prefix), *overlap_warnings]

    def _people_in_both(self, screened: Mapping[TableFile, Screened]) -> Iterator[str]:
        if self.subject is None or not self.shared:
            return
        train, test = (
            np.concatenate([codes for path in paths if (codes := screened[path].people) is not None])
            for paths in (self.party_files, self.shared)
        )
        if overlap := np.count_nonzero(np.intersect1d(train, test) != UNKNOWN):
            yield (
                f"{overlap} values of {self.subject!r} (data.subject) are in both data.train and data.test, "
                "so the scores are too good for new people: remove these people from one of the two"
            )


def notes_on_files(remarks: Mapping[TableFile, Sequence[str]], prefix: str = "") -> list[str]:
    """Return one note for all files that have the same remarks, and then one for each warning."""
    files_by_remark: dict[str, list[str]] = {}
    files_by_warning: dict[str, list[str]] = {}
    for path, lines in remarks.items():
        if joined := "; ".join(line for line in lines if not line.startswith(_WARNING)):
            files_by_remark.setdefault(joined, []).append(path.name)
        for line in lines:
            if line.startswith(_WARNING):
                files_by_warning.setdefault(line.removeprefix(_WARNING), []).append(path.name)
    return [
        *(f"{prefix}{few(names, 4)}: {line}" for line, names in files_by_remark.items()),
        *(f"{_WARNING}{prefix}{few(names, 4)}: {line}" for line, names in files_by_warning.items()),
    ]


def rows_with_people(people: Int64Array | None, rows: int) -> Int64Array:
    """Return the indices of a table's rows, without those whose subject is missing."""
    return np.arange(rows) if people is None else np.flatnonzero(people != UNKNOWN)


def require_training_rows(table: str, rows: Int64Array, subject: str | None) -> None:
    """Raise DataError if a split by person has left a table without training rows."""
    if subject is not None and not len(rows):
        raise DataError(
            f"{table}: no row is left to train on, because each one lacks its {subject!r} (data.subject) or "
            "its target, or belongs to a held-out person. Fill in the column, or set data.test"
        )
