"""One site's table in vertical federated learning, whose rows are matched with other sites' rows by an id."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Final, Self
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.local import LocalData
from hpc_fl.data.prepare import RawSiteTables
from hpc_fl.data.preprocessing import Preprocessor, Task
from hpc_fl.data.source import Array
from hpc_fl.data.tables.names import normalise_name
from hpc_fl.data.tables.raw import KnownType, RawColumn, RawTable
from hpc_fl.data.tables.typed import open_table
from hpc_fl.errors import DataError

_NUMBER: Final = re.compile(r"(\d[\d ]*)([.,]0+)?")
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
    """

    x: Sequence[Array]
    y: Sequence[Array]
    recipe: Preprocessor
    notes: tuple[str, ...]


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
    ) -> Self:
        """Read a site's table, dropping the rows without an id.

        Args:
            name: The site's name.
            path: The file.
            id_: The id column.
            target: The target column, which only the label owner's file has.
            features: The feature columns. If empty, all other columns.
            decimal: The decimal mark. None infers it from the cells.
            task: Whether the target holds classes or numbers.
            share: The fraction of rows to hold out.
            least: The number of rows that a category needs to become a feature.

        Raises:
            DataError: If the file cannot be read, or an id occurs in several rows.
        """
        known = {id_: KnownType("text")}
        table = open_table(path, id_, features, decimal, known, blank_rows=True)
        kept = np.flatnonzero(~table.target.gaps)
        target_column = None
        if normalise_name(target) in map(normalise_name, table.names):
            target_column = open_table(path, target, (id_,), decimal, known, blank_rows=True).target.rows(
                kept
            )
        ids = [table.target.words[int(code)] for code in table.target.values[kept]]
        _, first, counts = np.unique([*map(normalise_id, ids)], return_index=True, return_counts=True)
        if (counts > 1).any():
            number = int(kept[first[counts.argmax()]]) + 1
            raise DataError(
                f"{path}: {(counts > 1).sum()} values of {id_!r} are in more than one row, as that of row "
                f"{number}: expected one row for each"
            )
        notes = [*table.remarks]
        if without := len(table.target.values) - len(kept):
            notes.append(f"{without} rows without an id are left out")
        return cls(
            name,
            ids,
            tuple(
                one.rows(kept) for one in table.features if normalise_name(one.name) != normalise_name(target)
            ),
            target_column,
            target,
            task,
            share,
            least,
            (f"{path.name}: {'; '.join(notes)}",) if notes else (),
        )

    def sides(self, rows: NDArray[np.int64]) -> NDArray[np.int8]:
        """Assign each of ``rows`` to ``TRAINED``, ``HELD_OUT`` or, if its target is missing here, ``ASKED``.

        A hash of the id decides, so that adding rows never moves a training row to the test set.
        """
        names = (normalise_id(self.ids[row]).encode() for row in rows)
        hashes = [blake2b(one, digest_size=8, person=b"hpc_fl sides").digest() for one in names]
        drawn = np.frombuffer(b"".join(hashes), np.uint64) * 2.0**-64
        splits = np.where(drawn < self.share, HELD_OUT, TRAINED).astype(np.int8)
        labelled = ~self._task_and_target[1].rows(rows).gaps
        if self.share and labelled.any() and not (splits[labelled] == HELD_OUT).any():
            splits[np.where(labelled, drawn, 2.0).argmin()] = HELD_OUT
        return np.where(labelled, splits, ASKED).astype(np.int8)

    def made(
        self, rows: NDArray[np.int64], sides: NDArray[np.int8], recipe: Preprocessor | None = None
    ) -> AlignedRows:
        """Preprocess ``rows`` into samples, split as ``sides`` says.

        The preprocessing is fitted to the training rows, unless a stored ``recipe`` is given.
        """
        unprepared = self._unprepared(rows, sides)
        table = unprepared.tables[self.name]
        warnings = () if recipe is None else tuple(f"{line} ({self.name})" for line in recipe.strange(table))
        data, recipe = unprepared.alone() if recipe is None else (unprepared.prepared(recipe), recipe)
        parts = [np.flatnonzero(sides == side) for side in (TRAINED, HELD_OUT, ASKED)]
        x = recipe.x(table)
        y = [recipe.y(table.target.rows(part)) for part in parts[:ASKED]]
        return AlignedRows([x[part] for part in parts], y, recipe, (*warnings, *data.notes))

    @property
    def _task_and_target(self) -> tuple[Task, RawColumn]:
        """The task and the target column, or a regression on zeros if another site owns the target."""
        if self.target is None:
            return "regression", RawColumn(self.wanted, "number", np.zeros(len(self.ids)))
        return self.task, self.target

    def _unprepared(self, rows: NDArray[np.int64], sides: NDArray[np.int8]) -> RawSiteTables:
        task, target = self._task_and_target
        table = RawTable(tuple(one.rows(rows) for one in self.features), target.rows(rows))
        known = {self.name: (np.flatnonzero(sides == TRAINED), np.flatnonzero(sides == HELD_OUT))}
        return RawSiteTables(
            self.name, {self.name: table}, (), task, self.share, self.least, self.notes, known
        )

    def alone(self) -> tuple[LocalData, Preprocessor]:
        """Preprocess all rows without other sites, for inspection. An absent target becomes zeros."""
        rows = np.arange(len(self.ids))
        return self._unprepared(rows, self.sides(rows)).alone()


def normalise_id(one: str) -> str:
    """Normalise an id for matching across sites.

    Case is folded, and numeric ids lose leading zeros, spaces and a trailing ".0", which programs add or
    drop.
    """
    one = normalise_name(normalize("NFKC", one))
    if (match := _NUMBER.fullmatch(one)) is None:
        return one
    return match[1].replace(" ", "").lstrip("0") or "0"
