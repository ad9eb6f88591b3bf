"""The minimal description of a column that a site shares, so that all sites can read the column alike."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, Self

import numpy as np

from hpc_fl.data.tables.names import normalise_name
from hpc_fl.data.tables.raw import DateOrder, Kind, RawColumn
from hpc_fl.errors import DataError

_MIN_FREE_TEXT_VALUES: Final = 5
"""A text column with fewer distinct values than this is never treated as free text."""
_MAX_CODES: Final = 20
"""The number of distinct values above which numbers are measurements rather than category codes."""


@dataclass(frozen=True)
class ColumnSummary:
    """The shared description of one column, in one table or merged over several.

    Attributes:
        name: The column's name.
        kinds: The types found. Empty if every value is missing.
        words: The categories that may be disclosed.
        codes: Whether its numbers, if any, are a few integers that could be category codes.
        gaps: Whether any value is missing.
        others: Whether it has values that are not listed in ``words``.
        order: The order in which its dates are written.
        missing: The tables that lack the column.
        target: Whether it is a target.
    """

    name: str
    kinds: tuple[Kind, ...] = ()
    words: tuple[str, ...] = ()
    codes: bool = True
    gaps: bool = False
    others: bool = False
    order: DateOrder = ""
    missing: tuple[str, ...] = ()
    target: bool = False

    @classmethod
    def of(cls, column: RawColumn, least: int) -> Self:
        """Summarise a feature column, withholding the categories that could identify someone.

        These are the categories with fewer than ``least`` rows, and all values of a nearly unique text
        column.
        """
        present = column.values[~column.gaps]
        distinct, counts = np.unique(present, return_counts=True)
        words: tuple[str, ...] = ()
        if column.kind == "text" and len(distinct) < max(_MIN_FREE_TEXT_VALUES, 0.9 * len(present)):
            words = tuple(column.words[int(place)] for place in distinct[counts >= least])
        return cls(
            column.name,
            (column.kind,) if len(present) else (),
            words,
            column.kind == "text" or _are_codes(distinct),
            len(present) < len(column.values),
            len(words) < len(distinct),
            column.order,
        )

    @classmethod
    def of_classes(cls, column: RawColumn) -> Self:
        """Summarise a classification target with all its classes. Raise DataError if it is continuous."""
        present = column.values[~column.gaps]
        distinct = np.unique(present)
        many = len(distinct) > max(_MAX_CODES, len(present) / 5)
        if many or (column.kind == "number" and (distinct % 1).any()):
            raise DataError(
                f"target {column.name!r} has {len(distinct)} different values in {len(present)} rows, "
                "which are no classes: for numbers to estimate, set data.task=regression"
            )
        kinds: tuple[Kind, ...] = (column.kind,) if len(present) else ()
        return cls(column.name, kinds, column.as_text().words, _are_codes(distinct))

    @classmethod
    def loads(cls, tree: dict[str, Any]) -> Self:
        """Rebuild a summary from its decoded JSON dictionary."""
        return cls(**tree | {"kinds": tuple(tree["kinds"]), "words": tuple(tree["words"])})

    def joined(self, other: ColumnSummary) -> ColumnSummary:
        """Merge two tables' summaries of one column, keeping this summary's spelling of shared categories."""
        return replace(
            self,
            kinds=tuple(sorted({*self.kinds, *other.kinds})),
            words=tuple({normalise_name(word): word for word in (*other.words, *self.words)}.values()),
            codes=self.codes and other.codes,
            gaps=self.gaps or other.gaps,
            others=self.others or other.others,
            order=self.order if self.order == other.order else "",
        )

    @property
    def as_words(self) -> bool:
        """Whether all sites must read the column as text, because some have numeric codes and others text.

        Raises:
            DataError: If the tables' types conflict in any other way.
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
    return len(distinct) <= _MAX_CODES and not (distinct % 1).any()
