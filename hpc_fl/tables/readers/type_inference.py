"""Type inference for text columns: numbers (with units or limits such as "<5"), dates, or categories."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import DataError
from hpc_fl.tables.readers.cells import parse_numbers
from hpc_fl.tables.readers.currency import Amounts, split_currency, strip_currencies
from hpc_fl.tables.readers.dates import (
    AmbiguousDateError,
    Dates,
    is_numeric_date,
    parse_named_dates,
    parse_numeric_dates,
)
from hpc_fl.tables.readers.missing import EXPORTED, LEGACY_SPELLINGS, REDCAP, SPELLINGS, Spellings
from hpc_fl.tables.readers.raw import DateOrder, Kind, KnownType, RawColumn

_MAX_UNPARSED: Final = 0.05
"""The fraction of unparsable cells that a column of numbers or dates may have."""
_MAX_CODES: Final = 20
"""The number of distinct values above which numbers are measurements rather than category codes."""
_LEGACY_LIMIT: Final = re.compile(r"[<>≤≥~]=?\s*(?=[\d.,])")
_LIMIT: Final = re.compile(rf"^{_LEGACY_LIMIT.pattern}")
_UNIT: Final = re.compile(r"(?P<number>[-+]?[\d.,' ]*\d)\s*(?P<unit>[^\W\d_][\w/²³°]*)")
_COMPARED: Final = re.compile(r"(?:[<>≤≥]|=[<>])")
"""The start of a cell that is a bound, such as "<=50K"."""
_BOUND: Final = r"[-+$€£]?\d[\d.,']* ?[^\W\d_]{0,8}%?"
_RANGE: Final = re.compile(
    rf"{_BOUND} ?(?:(?:[-\u2013\u2014]|to|\.\.) ?<?{_BOUND}|\+)|[(\[]{_BOUND}[,;] ?{_BOUND}[)\]]"
)
"""A range such as "18-64", "10 to 19", "65+" or "(0, 5]"."""
_LONGEST_RANGE: Final = 50
_WHOLE: Final = re.compile(r"(\d+)\.0")
"""An integer written as a float, as programs do in columns with missing values."""


@dataclass(frozen=True)
class UntypedColumn:
    """A dictionary-encoded text column whose type is to be inferred. Cell i is ``words[places[i]]``.

    With ``legacy``, its cells are read as in run format 3 (see :class:`hpc_fl.tables.readers.ReadOptions`).
    """

    path: str
    name: str
    words: Sequence[str]
    places: NDArray[np.int32]
    decimal: str
    is_target: bool
    legacy: bool = False

    def read(self, known: KnownType | None) -> RawColumn:
        """Parse the column as its ``known`` type, or else as the type that nearly all its cells have."""
        column = self._parse(known)
        if self.legacy:
            return column
        markers = EXPORTED if column.kind == "text" else EXPORTED | REDCAP
        marked = [word for word in self.words if word.casefold() in markers]
        if not marked:
            return column
        remark = f"{self._filled(marked).sum()} cells such as {marked[0]!r} count as missing"
        return replace(column, remark=", ".join(filter(None, (column.remark, remark))))

    @property
    def _missing(self) -> Spellings:
        return LEGACY_SPELLINGS if self.legacy else SPELLINGS

    def _parse(self, known: KnownType | None) -> RawColumn:
        """Try the column as numbers, then as dates, and else as text, as far as ``known`` leaves a choice."""
        kind = None if known is None else known.kind
        missing = self._missing.in_numbers
        # ``present`` holds the distinct cells that are not missing values.
        present = [word for word in self.words if word.casefold() not in missing]
        if kind == "text" or (kind is None and not present and self.is_target):
            return self._text()
        if not self.legacy:
            # REDCap's codes count as missing, unless a column of unknown type has nothing else.
            answers = [word for word in present if word.casefold() not in REDCAP]
            if answers or kind:
                present = answers

        with_digits = [word for word in present if not word.isalpha()]
        named = parse_named_dates(with_digits if kind != "number" else [], legacy=self.legacy)
        # In a column of one month, 12MAR2024 would pass for a number with a unit.
        are_dates = not self.legacy and 2 * len(named.days) > len(present)
        try_numbers = kind == "number" or (kind is None and not are_dates)
        if try_numbers and (numbers := self._numbers(present, required=kind == "number")):
            are_bands = kind is None and not self.legacy and self._are_bands(present, numbers.values)
            return replace(self._text(), numbers=numbers) if are_bands else numbers
        if dates := self._dates(present, named, "" if known is None else known.order):
            return dates
        if kind is not None:
            raise DataError(f"{self.path}, column {self.name!r}: got {present[0]!r}, expected a {kind}")
        return replace(self._text(), warning="" if self.legacy else self._mostly_dates(present, named))

    def _values(self, by_word: Mapping[str, float]) -> NDArray[np.float64]:
        """Map each cell to the parsed value of its text, or to NaN if it has none."""
        return np.array([by_word.get(word, np.nan) for word in self.words])[self.places]

    def _filled(self, present: Collection[str]) -> NDArray[np.bool_]:
        """Return a boolean mask of the cells whose text is in ``present``."""
        known = set(present)
        return np.array([word in known for word in self.words])[self.places]

    def _first(self, cells: NDArray[np.bool_]) -> str:
        """Return the text of the first cell that a mask selects."""
        return self.words[int(self.places[cells.argmax()])]

    def _numbers(self, present: Sequence[str], *, required: bool) -> RawColumn | None:
        """Parse the column as numbers, or return None if it is not numeric and ``required`` is false.

        Raise DataError if most cells are measurements, but too many others are not numbers.
        """
        if not present:
            return RawColumn(self.name, "number", np.full(len(self.places), np.nan))
        numbers, remarks, warning = self._parse_numbers(present)
        # Yes and no stay categories, because sites use different languages.
        if remarks[0].endswith(" as 1") and not required:
            return None
        values = self._values(dict(zip(present, numbers, strict=True)))
        filled = self._filled(present)
        if not self.legacy:
            values[np.isinf(values)] = np.nan

        unparsed = filled & np.isnan(values)
        count = unparsed.sum()
        word = self._first(unparsed)
        # A feature may have a few cells that are no numbers, and a column that must be numeric any number.
        if not count or (not self.is_target and count <= _MAX_UNPARSED * filled.sum()) or required:
            if count:
                remarks.append(f"{count} cells without a number, as {word!r}, count as missing")
            remark = ", ".join(filter(None, remarks))
            return RawColumn(self.name, "number", values, remark=remark, warning=warning)
        if count < filled.sum() / 2 and len(np.unique(values[~np.isnan(values)])) > _MAX_CODES:
            raise DataError(
                f"{self.path}, column {self.name!r}: most cells are numbers, and {count} are not, "
                f"as {word!r}: make them numbers, or empty, or list them in data.missing; or leave the "
                "column out by data.exclude"
            )
        return None

    def _are_bands(self, present: Sequence[str], values: NDArray[np.float64]) -> bool:
        """Return whether cells such as "<65" or "18-64" are categories, and not limits among measurements.

        ``values`` holds each cell's number without its comparison sign, or NaN.
        """
        bounds = {word for word in present if _COMPARED.match(word)}
        unparsed = {self.words[place] for place in np.unique(self.places[np.isnan(values)]).tolist()}
        ranges = {word for word in unparsed if len(word) <= _LONGEST_RANGE and _RANGE.fullmatch(word)}
        if not (bands := bounds | ranges):
            return False
        if self.is_target or {*present} <= bands | unparsed:
            return True
        if len(present) > _MAX_CODES:
            return False

        # Among a few values, bands are categories if reading them as numbers would lose something: a band has
        # no number, or different cells such as "<65" and ">=65" have the same one.
        by_word = np.full(len(self.words), np.nan)
        by_word[self.places] = values
        signs: dict[float, set[str]] = {}
        for word, value in zip(self.words, by_word.tolist(), strict=True):
            if word not in unparsed:
                signs.setdefault(value, set()).add(word if word in bounds else "")
        loses_some = bool(bands & unparsed) or any(len(spellings) > 1 for spellings in signs.values())
        # In a short table, measurements have few distinct values too, but seldom repeat.
        return loses_some and 2 * len(present) <= int(self._filled(present).sum())

    def _parse_numbers(self, present: Sequence[str]) -> tuple[list[float], list[str], str]:
        """Parse cells without their comparison signs, their currencies, and the unit if all share one.

        Return the values, the remarks, and a warning. The first remark is that of :func:`parse_numbers`.
        """
        limit = _LEGACY_LIMIT if self.legacy else _LIMIT
        amounts = Amounts(present) if self.legacy else strip_currencies(present)
        units = {match["unit"] for word in amounts.words if (match := _UNIT.fullmatch(word))} - {"e", "E"}
        if not self.legacy:  # The exponent of 1e5 is no unit.
            units = {unit for unit in units if not (unit[0] in "eE" and unit[1:].isdigit())}
        bare = [limit.sub("", word, count=1) for word in amounts.words]
        unit = units.pop() if len(units) == 1 else None
        if unit is not None:
            matches = map(_UNIT.fullmatch, bare)
            bare = [
                match["number"] if match and (self.legacy or match["unit"] == unit) else word
                for word, match in zip(bare, matches, strict=True)
            ]

        numbers, remark = parse_numbers(bare, self.decimal)
        limits = (
            f"{word!r} as {read}" for word, read in zip(present, bare, strict=True) if limit.match(word)
        )
        remarks = [remark, amounts.remark, f"numbers without their {unit}" if unit else "", next(limits, "")]
        return numbers, remarks, amounts.warning

    def _dates(self, present: Sequence[str], named: Dates, order: DateOrder) -> RawColumn | None:
        """Parse the column as dates, or return None if too few cells are. Raise DataError if ambiguous."""
        numeric = [] if self.legacy and named.days else [*filter(is_numeric_date, present)]
        filled = self._filled(present)
        if self._filled([*named.days, *numeric]).sum() < (1 - _MAX_UNPARSED) * filled.sum():
            return None
        try:
            dates = parse_numeric_dates(numeric, order, legacy=self.legacy)
        except AmbiguousDateError as error:
            raise DataError(
                f"{self.path}, column {self.name!r}: {error}: write dates as 2024-03-12, or leave the "
                "column out by data.exclude"
            ) from None

        values = self._values(named.days | dates.days)
        unparsed = filled & np.isnan(values)
        if (count := unparsed.sum()) > _MAX_UNPARSED * filled.sum():
            return None
        example = self._first(unparsed)
        remark = f"{count} cells without a date, as {example!r}, count as missing" if count else ""
        # Dates with the names of months show no order of day and month.
        order = "" if named.days and not numeric else dates.order
        return RawColumn(self.name, "date", values, order=order, remark=remark, warning=named.warning)

    def _mostly_dates(self, present: Sequence[str], named: Dates) -> str:
        """Return a warning if most cells of a column that is read as text have the form of a date."""
        dated = self._filled([*named.days, *filter(is_numeric_date, present)]).sum()
        if 2 * dated <= self._filled(present).sum():
            return ""
        return (
            f"is read as text, because more than {_MAX_UNPARSED:.0%} of its cells are not valid dates: "
            "correct them, or list them in data.missing"
        )

    def _text(self) -> RawColumn:
        """Parse the column as categories, ignoring case and keeping the first spelling of each."""
        missing_words = self._missing.in_target if self.is_target else self._missing.in_text
        present = [(match[1] if (match := _WHOLE.fullmatch(word)) else word) for word in self.words]
        code_of: dict[str, int] = {}
        codes = [
            -1 if (key := word.casefold()) in missing_words else code_of.setdefault(key, len(code_of))
            for word in present
        ]
        # In reverse, so that the first spelling overwrites the later ones.
        spelled = {word.casefold(): word for word in reversed(present)}
        values = np.array(codes, np.float64)[self.places]
        return RawColumn(self.name, "text", values, tuple(spelled[word] for word in code_of))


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
    if word.casefold() in SPELLINGS.in_numbers or word.casefold() in REDCAP:
        return float("nan")
    if kind == "date":
        cell = UntypedColumn(path, column, [word], np.zeros(1, np.int32), decimal, is_target=False)
        return float(cell.read(KnownType("date")).values[0])
    amount, _ = split_currency(_LIMIT.sub("", word))
    [value], _ = parse_numbers([amount], decimal)
    if np.isnan(value):
        raise DataError(
            f"{path}, column {column!r}: got {word!r}, expected a number with {decimal!r} as its decimal "
            "mark (data.decimal), or an empty cell"
        )
    return value
