"""The minimal description of a column that a site shares, so that all sites can read the column alike."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Self

import numpy as np

from hpc_fl.data.people import people_per_value
from hpc_fl.data.source import Int64Array
from hpc_fl.errors import DataError
from hpc_fl.tables.readers.raw import DateOrder, Kind, RawColumn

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
        target: Whether it is a target.
        people: The number of people who have a value.
    """

    name: str
    kinds: tuple[Kind, ...] = ()
    words: tuple[str, ...] = ()
    codes: bool = True
    gaps: bool = False
    others: bool = False
    order: DateOrder = ""
    target: bool = False
    people: int = 0

    @classmethod
    def of(cls, column: RawColumn, least: int, people: Int64Array | None = None) -> Self:
        """Summarise a feature column, withholding the categories that could identify someone.

        These are the categories with fewer than ``least`` people, and all values of a nearly unique text
        column. ``people`` is the person of each row, or None if every row is a person.
        """
        filled = ~column.gaps
        present = column.values[filled]
        people = None if people is None else people[filled]
        distinct, counts = people_per_value(present, people)
        words: tuple[str, ...] = ()
        # Text whose values are nearly all different is free text, of which nothing is shared.
        if column.kind == "text" and len(distinct) < max(_MIN_FREE_TEXT_VALUES, 0.9 * len(present)):
            words = tuple(column.words[int(place)] for place in distinct[counts >= least])
        return cls(
            column.name,
            kinds=(column.kind,) if len(present) else (),
            words=words,
            codes=column.kind == "text" or _are_codes(distinct),
            gaps=len(present) < len(column.values),
            others=len(words) < len(distinct),
            order=column.order,
            people=len(present if people is None else np.unique(people)),
        )

    @classmethod
    def of_target(cls, column: RawColumn, task: str, *, declared: bool) -> Self:
        """Summarise a target, with all its classes unless its positive outcome is ``declared``.

        Raises:
            DataError: If the classes of a classification seem to be measurements.
        """
        present = column.values[~column.gaps]
        kinds: tuple[Kind, ...] = (column.kind,) if len(present) else ()
        if task == "regression":
            return cls(column.name, kinds, codes=declared, target=True)
        if declared:
            return cls(column.name, kinds=(), codes=declared, target=True)

        distinct = np.unique(present)
        if are_measurements(len(distinct), len(present)) or (
            column.kind == "number" and (distinct % 1).any()
        ):
            raise DataError(
                f"target {column.name!r} has {len(distinct)} different values in {len(present)} rows, "
                "which are no classes: for numbers to estimate, set data.task=regression"
            )
        return cls(column.name, kinds, column.as_text().words, _are_codes(distinct), target=True)

    @property
    def mixes_measurements(self) -> bool:
        """Whether some tables have text in this column, and others have numbers that are no codes."""
        return not self.codes and set(self.kinds) == {"number", "text"}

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
            f"column {self.name!r} holds {' in one table and '.join(self.kinds)} in another: make it "
            "alike at every site, declare its codes in data.missing or data.categorical, or see data.exclude"
        )


def are_measurements(distinct: int, rows: int) -> bool:
    """Return whether a target has too many different values to be classes."""
    return distinct > max(_MAX_CODES, rows / 5)


def _are_codes(distinct: np.ndarray[Any, np.dtype[np.float64]]) -> bool:
    return len(distinct) <= _MAX_CODES and not (distinct % 1).any()
