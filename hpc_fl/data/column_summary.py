"""What a site tells of a column before anything is summed: as little as all sites need to read it alike."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, Self

import numpy as np

from hpc_fl.data.tables.names import plain
from hpc_fl.data.tables.raw import Kind, Order, RawColumn
from hpc_fl.errors import DataError

_ROWS: Final = 5
"""Fewer rows may differ by chance."""
_CODES: Final = 20
"""More numbers than that are measured, and no codes for words."""


@dataclass(frozen=True)
class ColumnSummary:
    """``kinds``: those found, none where no cell says anything. ``words``: of text. ``codes``: its numbers,
    if any, are whole and few. ``gaps``: whether there are some; ``others``: whether there are words that are
    not told. ``order``: of its dates. ``missing``: the tables that lack the column. ``target``: whether it is
    one.
    """

    name: str
    kinds: tuple[Kind, ...] = ()
    words: tuple[str, ...] = ()
    codes: bool = True
    gaps: bool = False
    others: bool = False
    order: Order = ""
    missing: tuple[str, ...] = ()
    target: bool = False

    @classmethod
    def of(cls, column: RawColumn, least: int) -> Self:
        """A word that fewer than ``least`` rows have could tell who they are, and is not told; neither are
        texts that differ in nearly all rows.
        """
        said = column.values[~column.gaps]
        distinct, counts = np.unique(said, return_counts=True)
        words: tuple[str, ...] = ()
        if column.kind == "text" and len(distinct) < max(_ROWS, 0.9 * len(said)):
            words = tuple(column.words[int(place)] for place in distinct[counts >= least])
        return cls(
            column.name,
            (column.kind,) if len(said) else (),
            words,
            column.kind == "text" or _are_codes(distinct),
            len(said) < len(column.values),
            len(words) < len(distinct),
            column.order,
        )

    @classmethod
    def of_classes(cls, column: RawColumn) -> Self:
        """All words of a target. Raises DataError for one that is measured."""
        said = column.values[~column.gaps]
        distinct = np.unique(said)
        many = len(distinct) > max(_CODES, len(said) / 5)
        if many or (column.kind == "number" and (distinct % 1).any()):
            raise DataError(
                f"target {column.name!r} has {len(distinct)} different values in {len(said)} rows, which are "
                "no classes: for numbers to estimate, set data.task=regression"
            )
        kinds: tuple[Kind, ...] = (column.kind,) if len(said) else ()
        return cls(column.name, kinds, column.as_text().words, _are_codes(distinct))

    @classmethod
    def loads(cls, tree: dict[str, Any]) -> Self:
        """Of JSON."""
        return cls(**tree | {"kinds": tuple(tree["kinds"]), "words": tuple(tree["words"])})

    def joined(self, other: ColumnSummary) -> ColumnSummary:
        """What two tables tell; the words as the first spells them."""
        return replace(
            self,
            kinds=tuple(sorted({*self.kinds, *other.kinds})),
            words=tuple({plain(word): word for word in (*other.words, *self.words)}.values()),
            codes=self.codes and other.codes,
            gaps=self.gaps or other.gaps,
            others=self.others or other.others,
            order=self.order if self.order == other.order else "",
        )

    @property
    def as_words(self) -> bool:
        """Whether its numbers are codes where other tables have words. Raises DataError where tables differ
        in another way.
        """
        if len(self.kinds) < 2:
            return False
        if self.codes and set(self.kinds) == {"number", "text"}:
            return True
        raise DataError(
            f"column {self.name!r} holds {' in one table and '.join(self.kinds)} in another"
            f"{f' (such as {self.words[0]!r})' if self.words else ''}: make it alike at every site, or leave "
            "it out by data.features"
        )


def _are_codes(distinct: np.ndarray[Any, np.dtype[np.float64]]) -> bool:
    return len(distinct) <= _CODES and not (distinct % 1).any()
