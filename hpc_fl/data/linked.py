"""A site's columns of people, or things, whom other sites know too: rows are told by an id."""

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
from hpc_fl.data.prepare import Unprepared
from hpc_fl.data.preprocessing import Preprocessor, Task
from hpc_fl.data.source import Array
from hpc_fl.data.tables.names import plain
from hpc_fl.data.tables.opening import open_table
from hpc_fl.data.tables.raw import Known, RawColumn, RawTable
from hpc_fl.errors import DataError

_NUMBER: Final = re.compile(r"(\d[\d ]*)([.,]0+)?")
TRAINED, HELD_OUT, ASKED = range(3)
"""Sides of rows: those to learn from, those to measure by, and those whose target is to be found."""


@dataclass(frozen=True)
class LinkedRows:
    """Rows that all sites have, as one site has them. ``x`` and ``y`` by side; ``y`` says nothing where the
    target is elsewhere. ``recipe``: by which they were made of the table.
    """

    x: Sequence[Array]
    y: Sequence[Array]
    recipe: Preprocessor
    notes: tuple[str, ...]


@dataclass(frozen=True)
class LinkedTable:
    """``ids`` of the rows of ``features``, as the file has them, and ``target`` at the one site that has it,
    which the others know by its name ``wanted``. ``share`` and ``least``: see :class:`Unprepared`.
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
        """Raises DataError for rows that have the same id."""
        known = {id_: Known("text")}
        table = open_table(path, id_, features, decimal, known, blank_rows=True)
        kept = np.flatnonzero(~table.target.gaps)
        wanted = None
        if plain(target) in map(plain, table.names):
            wanted = open_table(path, target, (id_,), decimal, known, blank_rows=True).target.rows(kept)
        ids = [table.target.words[int(place)] for place in table.target.values[kept]]
        _, first, counts = np.unique([*map(alike, ids)], return_index=True, return_counts=True)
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
            tuple(one.rows(kept) for one in table.features if plain(one.name) != plain(target)),
            wanted,
            target,
            task,
            share,
            least,
            (f"{path.name}: {'; '.join(notes)}",) if notes else (),
        )

    def sides(self, rows: NDArray[np.int64]) -> NDArray[np.int8]:
        """On which side each of these rows is, as far as this site knows. By its id: when rows are added,
        none that was learned from is held out later.
        """
        names = (alike(self.ids[row]).encode() for row in rows)
        hashes = [blake2b(one, digest_size=8, person=b"hpc_fl sides").digest() for one in names]
        drawn = np.frombuffer(b"".join(hashes), np.uint64) * 2.0**-64
        found = np.where(drawn < self.share, HELD_OUT, TRAINED).astype(np.int8)
        known = ~self._learned[1].rows(rows).gaps
        if self.share and known.any() and not (found[known] == HELD_OUT).any():
            found[np.where(known, drawn, 2.0).argmin()] = HELD_OUT
        return np.where(known, found, ASKED).astype(np.int8)

    def made(
        self, rows: NDArray[np.int64], sides: NDArray[np.int8], recipe: Preprocessor | None = None
    ) -> LinkedRows:
        """These rows as samples, prepared by what is in those to learn from. ``recipe``: how it was done
        before.
        """
        unprepared = self._unprepared(rows, sides)
        table = unprepared.tables[self.name]
        strange = () if recipe is None else tuple(f"{line} ({self.name})" for line in recipe.strange(table))
        made, recipe = unprepared.alone() if recipe is None else (unprepared.prepared(recipe), recipe)
        parts = [np.flatnonzero(sides == side) for side in (TRAINED, HELD_OUT, ASKED)]
        x = recipe.x(table)
        y = [recipe.y(table.target.rows(part)) for part in parts[:ASKED]]
        return LinkedRows([x[part] for part in parts], y, recipe, (*strange, *made.notes))

    @property
    def _learned(self) -> tuple[Task, RawColumn]:
        """The target, or, where another site has it, zeros in its place."""
        if self.target is None:
            return "regression", RawColumn(self.wanted, "number", np.zeros(len(self.ids)))
        return self.task, self.target

    def _unprepared(self, rows: NDArray[np.int64], sides: NDArray[np.int8]) -> Unprepared:
        task, target = self._learned
        table = RawTable(tuple(one.rows(rows) for one in self.features), target.rows(rows))
        known = {self.name: (np.flatnonzero(sides == TRAINED), np.flatnonzero(sides == HELD_OUT))}
        return Unprepared(self.name, {self.name: table}, (), task, self.share, self.least, self.notes, known)

    def alone(self) -> tuple[LocalData, Preprocessor]:
        """All rows, for who looks at this site only; without a target they have zeros in its place."""
        rows = np.arange(len(self.ids))
        return self._unprepared(rows, self.sides(rows)).alone()


def alike(one: str) -> str:
    """An id as all sites write it: spreadsheets take the zeros from the head of a number, and some programs
    add decimals or blanks.
    """
    one = plain(normalize("NFKC", one))
    if (match := _NUMBER.fullmatch(one)) is None:
        return one
    return match[1].replace(" ", "").lstrip("0") or "0"
