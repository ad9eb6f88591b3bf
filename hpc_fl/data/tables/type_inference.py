"""A column of text as what people mean by it: numbers with their limits and units, dates, or words."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.tables.cells import numbers
from hpc_fl.data.tables.raw import Kind, Known, Order, RawColumn
from hpc_fl.errors import DataError

_UNKNOWN: Final = frozenset(("", "na", "n/a", "n.a.", "#n/a", "nan", "null", "?", "missing", "k.a.", "k. a."))
"""What people write where they know nothing, whatever the case."""
_NOTHING: Final = frozenset(("none", "nil", "-", "--", "."))
"""The same among numbers; among words a word like others."""
_FEW: Final = 0.05
"""Cells without a number that a column of numbers may have."""
_MANY: Final = 20
"""More different numbers than that are measured, and no codes."""
_LIMIT: Final = re.compile(r"[<>≤≥~]=?\s*(?=[\d.,])")
_UNIT: Final = re.compile(r"(?P<number>[-+]?[\d.,' ]*\d)\s*(?P<unit>[^\W\d_][\w/²³°]*)")
_WHOLE: Final = re.compile(r"(\d+)\.0")
"""Whole numbers as programs write them where there are gaps."""
_DATE: Final = re.compile(r"(\d{1,4})([-./])(\d{1,2})\2(\d{1,4})(?:[ T]\d{1,2}:\d{2}.*)?")
_MONTH: Final = re.compile(r"(\d{1,2})[-. ]+([A-Za-z]{3})[a-z]*[-. ,]+(\d{4})")
_MONTHS: Final = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]


@dataclass(frozen=True)
class Words:
    """A column of text: ``places`` (n,) of each cell in ``words``."""

    path: str
    name: str
    words: Sequence[str]
    places: NDArray[np.int32]
    decimal: str
    is_target: bool

    def read(self, known: Known | None) -> RawColumn:
        """Numbers or dates where nearly all cells are such, else text; or what is ``known`` of it."""
        kind = None if known is None else known.kind
        said = [word for word in self.words if word.casefold() not in _UNKNOWN | _NOTHING]
        if kind == "text" or (kind is None and not said and self.is_target):
            return self._text()
        if kind in (None, "number") and (found := self._numbers(said, sure=kind == "number")) is not None:
            return found
        if kind in (None, "date") and (found := self._dates(said, "" if known is None else known.order)):
            return found
        if kind is not None:
            raise DataError(f"{self.path}, column {self.name!r}: got {said[0]!r}, expected a {kind}")
        return self._text()

    def _values(self, said: Sequence[str], found: Sequence[float]) -> NDArray[np.float64]:
        by_word = dict(zip(said, found, strict=True))
        return np.array([by_word.get(word, np.nan) for word in self.words])[self.places]

    def _filled(self, said: Sequence[str]) -> NDArray[np.bool_]:
        known = set(said)
        return np.array([word in known for word in self.words])[self.places]

    def _numbers(self, said: Sequence[str], *, sure: bool) -> RawColumn | None:
        """Raises DataError where most cells are numbers, and too many are not."""
        if not said:
            return RawColumn(self.name, "number", np.full(len(self.places), np.nan))
        limits = [word for word in said if _LIMIT.match(word)]
        units = {match["unit"] for word in said if (match := _UNIT.fullmatch(word))} - {"e", "E"}
        bare = [_LIMIT.sub("", word, count=1) for word in said]
        if len(units) == 1:
            bare = [match["number"] if (match := _UNIT.fullmatch(word)) else word for word in bare]
        found, remark = numbers(bare, self.decimal)
        if remark.endswith(" as 1"):  # yes and no are words, which sites write in their languages
            return None
        values, filled = self._values(said, found), self._filled(said)
        odd = filled & np.isnan(values)
        if not odd.any() or (not self.is_target and odd.sum() <= _FEW * filled.sum()) or sure:
            remarks = [remark] if remark else []
            remarks += [f"numbers without their {unit}" for unit in units if len(units) == 1]
            remarks += [f"{word!r} as {bare[said.index(word)]}" for word in limits[:1]]
            if odd.any():
                word = self.words[self.places[odd.argmax()]]
                remarks.append(f"{odd.sum()} cells without a number, as {word!r}, are gaps")
            return RawColumn(self.name, "number", values, remark=", ".join(remarks))
        distinct = np.unique(values[~np.isnan(values)])
        if odd.sum() < filled.sum() / 2 and len(distinct) > _MANY:
            word = self.words[self.places[odd.argmax()]]
            raise DataError(
                f"{self.path}, column {self.name!r}: most cells are numbers, and {odd.sum()} are not, as "
                f"{word!r}: make them numbers, or empty; or leave the column out by data.features"
            )
        return None

    def _dates(self, said: Sequence[str], order: Order) -> RawColumn | None:
        """Raises DataError for dates that can be read in two ways."""
        named = {word: (int(m[3]), _month(m[2]), int(m[1])) for word in said if (m := _MONTH.fullmatch(word))}
        if named:
            return self._of_days(said, named, "")
        found = {word: m for word in said if (m := _DATE.fullmatch(word))}
        if self._filled([*found]).sum() < (1 - _FEW) * self._filled(said).sum():
            return None
        others = [(word, m) for word, m in found.items() if len(m[1]) != 4]  # 2024-03-12 leaves no doubt
        if others:
            first, second = (max(int(m[place]) for _, m in others) for place in (1, 3))
            if unclear := [word for word, m in others if len(m[4]) != 4]:
                self._refuse(unclear[0], "may begin or end with its year")
            if first > 12 or others[0][1][2] == ".":  # 12.03.2024
                order = "dmy"
            elif second > 12:  # 03/12/2024
                order = "mdy"
            elif order not in ("dmy", "mdy"):
                self._refuse(others[0][0], "may be a day of two months")
        else:
            order = "ymd"
        places = {"ymd": (1, 3, 4), "dmy": (4, 3, 1), "mdy": (4, 1, 3)}

        def parts(match: re.Match[str]) -> tuple[int, ...]:
            return tuple(int(match[place]) for place in places["ymd" if len(match[1]) == 4 else order])

        return self._of_days(said, {word: parts(match) for word, match in found.items()}, order)

    def _of_days(
        self, said: Sequence[str], dates: Mapping[str, tuple[int, ...]], order: Order
    ) -> RawColumn | None:
        values = self._values(said, [_days(*dates[word]) if word in dates else np.nan for word in said])
        odd = self._filled(said) & np.isnan(values)
        if odd.sum() > _FEW * self._filled(said).sum():
            return None
        word = self.words[self.places[odd.argmax()]]
        remark = f"{odd.sum()} cells without a date, as {word!r}, are gaps" if odd.any() else ""
        return RawColumn(self.name, "date", values, order=order, remark=remark)

    def _refuse(self, word: str, why: str) -> None:
        raise DataError(
            f"{self.path}, column {self.name!r}: {word} {why}: write dates as 2024-03-12, or leave the "
            "column out by data.features"
        )

    def _text(self) -> RawColumn:
        """Letter case and blanks make no difference between what people type; the first way to write it
        stays.
        """
        gaps = _UNKNOWN if self.is_target else _UNKNOWN | (_NOTHING - {"none", "nil"})
        said = [(match[1] if (match := _WHOLE.fullmatch(word)) else word) for word in self.words]
        first: dict[str, int] = {}
        codes = [-1 if (w := word.casefold()) in gaps else first.setdefault(w, len(first)) for word in said]
        spelled = {word.casefold(): word for word in reversed(said)}
        values = np.array(codes, np.float64)[self.places]
        return RawColumn(self.name, "text", values, tuple(spelled[word] for word in first))


def parse_cell(path: str, column: str, word: str, kind: Kind, decimal: str) -> float:
    """Parse one cell as a number or a date, without looking at the column's other cells.

    Args:
        path: The file, for error messages.
        column: The column's name, for error messages.
        word: The cell's text.
        kind: "number" or "date".
        decimal: The decimal mark.

    Returns:
        The number, the days since 1970, or NaN for a missing value.

    Raises:
        DataError: If the cell is not of that kind, or is an ambiguous date.
    """
    if word.casefold() in _UNKNOWN | _NOTHING:
        return float("nan")
    if kind == "date":
        cell = Words(path, column, [word], np.zeros(1, np.int32), decimal, is_target=False)
        return float(cell.read(Known("date")).values[0])
    [value], _ = numbers([_LIMIT.sub("", word, count=1)], decimal)
    if np.isnan(value):
        raise DataError(
            f"{path}, column {column!r}: got {word!r}, expected a number with {decimal!r} as its decimal "
            "mark (data.decimal), or an empty cell"
        )
    return value


def _month(name: str) -> int:
    return _MONTHS.index(name.casefold()) + 1 if name.casefold() in _MONTHS else 0


def _days(year: int, month: int, day: int) -> float:
    """Since 1970; NaN for a date that there is not."""
    try:
        return float((date(year, month, day) - date(1970, 1, 1)).days)
    except ValueError:
        return float("nan")
