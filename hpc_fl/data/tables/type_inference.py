"""Type inference for text columns: numbers (with units or limits such as "<5"), dates, or categories."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.tables.cells import parse_numbers
from hpc_fl.data.tables.raw import DateOrder, Kind, KnownType, RawColumn
from hpc_fl.errors import DataError

_MISSING: Final = frozenset(("", "na", "n/a", "n.a.", "#n/a", "nan", "null", "?", "missing", "k.a.", "k. a."))
"""Lower-case spellings of a missing value."""
_MISSING_NUMBER: Final = frozenset(("none", "nil", "-", "--", "."))
"""Further spellings of a missing value among numbers and dates. Among text, some are ordinary categories."""
_MAX_UNPARSED: Final = 0.05
"""The fraction of unparsable cells that a column of numbers or dates may have."""
_MAX_CODES: Final = 20
"""The number of distinct values above which numbers are measurements rather than category codes."""
_LIMIT: Final = re.compile(r"[<>≤≥~]=?\s*(?=[\d.,])")
_UNIT: Final = re.compile(r"(?P<number>[-+]?[\d.,' ]*\d)\s*(?P<unit>[^\W\d_][\w/²³°]*)")
_WHOLE: Final = re.compile(r"(\d+)\.0")
"""An integer written as a float, as programs do in columns with missing values."""
_DATE: Final = re.compile(r"(\d{1,4})([-./])(\d{1,2})\2(\d{1,4})(?:[ T]\d{1,2}:\d{2}.*)?")
_MONTH: Final = re.compile(r"(\d{1,2})[-. ]+([A-Za-z]{3})[a-z]*[-. ,]+(\d{4})")
_MONTHS: Final = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]


@dataclass(frozen=True)
class UntypedColumn:
    """A dictionary-encoded text column whose type is to be inferred. Cell i is ``words[places[i]]``."""

    path: str
    name: str
    words: Sequence[str]
    places: NDArray[np.int32]
    decimal: str
    is_target: bool

    def read(self, known: KnownType | None) -> RawColumn:
        """Parse the column as its ``known`` type, or else as the type that nearly all its cells have."""
        kind = None if known is None else known.kind
        present = [word for word in self.words if word.casefold() not in _MISSING | _MISSING_NUMBER]
        if kind == "text" or (kind is None and not present and self.is_target):
            return self._text()
        if (
            kind in (None, "number")
            and (found := self._numbers(present, required=kind == "number")) is not None
        ):
            return found
        if kind in (None, "date") and (found := self._dates(present, "" if known is None else known.order)):
            return found
        if kind is not None:
            raise DataError(f"{self.path}, column {self.name!r}: got {present[0]!r}, expected a {kind}")
        return self._text()

    def _values(self, present: Sequence[str], found: Sequence[float]) -> NDArray[np.float64]:
        """Map each cell to the parsed value of its text, or to NaN if the text is not in ``present``."""
        by_word = dict(zip(present, found, strict=True))
        return np.array([by_word.get(word, np.nan) for word in self.words])[self.places]

    def _filled(self, present: Sequence[str]) -> NDArray[np.bool_]:
        """Return a boolean mask of the cells whose text is in ``present``."""
        known = set(present)
        return np.array([word in known for word in self.words])[self.places]

    def _numbers(self, present: Sequence[str], *, required: bool) -> RawColumn | None:
        """Parse the column as numbers, or return None if it is not numeric and ``required`` is false.

        Raise DataError if most cells are measurements, but too many others are not numbers.
        """
        if not present:
            return RawColumn(self.name, "number", np.full(len(self.places), np.nan))
        limits = [word for word in present if _LIMIT.match(word)]
        units = {match["unit"] for word in present if (match := _UNIT.fullmatch(word))} - {"e", "E"}
        bare = [_LIMIT.sub("", word, count=1) for word in present]
        if len(units) == 1:
            bare = [match["number"] if (match := _UNIT.fullmatch(word)) else word for word in bare]
        found, remark = parse_numbers(bare, self.decimal)
        if remark.endswith(" as 1"):  # yes/no stays categorical, because sites use different languages
            return None
        values, filled = self._values(present, found), self._filled(present)
        unparsed = filled & np.isnan(values)
        if (
            not unparsed.any()
            or (not self.is_target and unparsed.sum() <= _MAX_UNPARSED * filled.sum())
            or required
        ):
            remarks = [remark] if remark else []
            remarks += [f"numbers without their {unit}" for unit in units if len(units) == 1]
            remarks += [f"{word!r} as {bare[present.index(word)]}" for word in limits[:1]]
            if unparsed.any():
                word = self.words[self.places[unparsed.argmax()]]
                remarks.append(f"{unparsed.sum()} cells without a number, as {word!r}, count as missing")
            return RawColumn(self.name, "number", values, remark=", ".join(remarks))
        distinct = np.unique(values[~np.isnan(values)])
        if unparsed.sum() < filled.sum() / 2 and len(distinct) > _MAX_CODES:
            word = self.words[self.places[unparsed.argmax()]]
            raise DataError(
                f"{self.path}, column {self.name!r}: most cells are numbers, and {unparsed.sum()} are not, "
                f"as {word!r}: make them numbers, or empty; or leave the column out by data.features"
            )
        return None

    def _dates(self, present: Sequence[str], order: DateOrder) -> RawColumn | None:
        """Parse the column as dates, or return None if too few cells are. Raise DataError if ambiguous."""
        named = {
            word: (int(m[3]), _month(m[2]), int(m[1])) for word in present if (m := _MONTH.fullmatch(word))
        }
        if named:
            return self._date_column(present, named, "")
        found = {word: m for word in present if (m := _DATE.fullmatch(word))}
        if self._filled([*found]).sum() < (1 - _MAX_UNPARSED) * self._filled(present).sum():
            return None
        others = [(word, m) for word, m in found.items() if len(m[1]) != 4]  # 2024-03-12 leaves no doubt
        if others:
            first, second = (max(int(m[place]) for _, m in others) for place in (1, 3))
            if unclear := [word for word, m in others if len(m[4]) != 4]:
                self._refuse_date(unclear[0], "may begin or end with its year")
            if first > 12 or others[0][1][2] == ".":  # 12.03.2024
                order = "dmy"
            elif second > 12:  # 03/12/2024
                order = "mdy"
            elif order not in ("dmy", "mdy"):
                self._refuse_date(others[0][0], "may be day/month or month/day")
        else:
            order = "ymd"
        places = {"ymd": (1, 3, 4), "dmy": (4, 3, 1), "mdy": (4, 1, 3)}

        def parts(match: re.Match[str]) -> tuple[int, ...]:
            return tuple(int(match[place]) for place in places["ymd" if len(match[1]) == 4 else order])

        return self._date_column(present, {word: parts(match) for word, match in found.items()}, order)

    def _date_column(
        self, present: Sequence[str], dates: Mapping[str, tuple[int, ...]], order: DateOrder
    ) -> RawColumn | None:
        """Build a date column from each text's (year, month, day), or None if too many are invalid."""
        values = self._values(present, [_days(*dates[word]) if word in dates else np.nan for word in present])
        unparsed = self._filled(present) & np.isnan(values)
        if unparsed.sum() > _MAX_UNPARSED * self._filled(present).sum():
            return None
        word = self.words[self.places[unparsed.argmax()]]
        remark = (
            f"{unparsed.sum()} cells without a date, as {word!r}, count as missing" if unparsed.any() else ""
        )
        return RawColumn(self.name, "date", values, order=order, remark=remark)

    def _refuse_date(self, word: str, why: str) -> None:
        raise DataError(
            f"{self.path}, column {self.name!r}: {word} {why}: write dates as 2024-03-12, or leave the "
            "column out by data.features"
        )

    def _text(self) -> RawColumn:
        """Parse the column as categories, ignoring case and keeping the first spelling of each."""
        missing_words = _MISSING if self.is_target else _MISSING | (_MISSING_NUMBER - {"none", "nil"})
        present = [(match[1] if (match := _WHOLE.fullmatch(word)) else word) for word in self.words]
        first: dict[str, int] = {}
        codes = [
            -1 if (w := word.casefold()) in missing_words else first.setdefault(w, len(first))
            for word in present
        ]
        spelled = {word.casefold(): word for word in reversed(present)}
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
    if word.casefold() in _MISSING | _MISSING_NUMBER:
        return float("nan")
    if kind == "date":
        cell = UntypedColumn(path, column, [word], np.zeros(1, np.int32), decimal, is_target=False)
        return float(cell.read(KnownType("date")).values[0])
    [value], _ = parse_numbers([_LIMIT.sub("", word, count=1)], decimal)
    if np.isnan(value):
        raise DataError(
            f"{path}, column {column!r}: got {word!r}, expected a number with {decimal!r} as its decimal "
            "mark (data.decimal), or an empty cell"
        )
    return value


def _month(name: str) -> int:
    return _MONTHS.index(name.casefold()) + 1 if name.casefold() in _MONTHS else 0


def _days(year: int, month: int, day: int) -> float:
    """Return the days since 1970, or NaN for an invalid date."""
    try:
        return float((date(year, month, day) - date(1970, 1, 1)).days)
    except ValueError:
        return float("nan")
