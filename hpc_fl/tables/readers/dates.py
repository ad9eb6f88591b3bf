"""Parsing of text cells as dates, in the forms that SAS, Stata, SPSS, REDCap and Excel write."""

import re
from collections.abc import Sequence
from datetime import date
from typing import Final, NamedTuple

from hpc_fl.tables.readers.raw import DateOrder

_NUMERIC: Final = re.compile(r"(\d{1,4})([-./])(\d{1,2})\2(\d{1,4})(?:[ T](?P<time>\d{1,2}:\d{2}.*))?")
"""A date in digits. The groups 1, 3 and 4 are its numbers, and group 2 is the separator."""
_DAY: Final = r"(?P<day>\d{1,2})(?:st|nd|rd|th)?"
_MONTH: Final = r"(?P<month>[^\W\d_]{3,10})"
_WEEKDAY: Final = r"(?:[^\W\d_]{2,10}, )?"
_TIME: Final = r"(?:(?:[ T:]|, )(?P<time>\d{1,2}:\d{2}.{0,20}))?"
_NAMED: Final = tuple(
    re.compile(form + _TIME)
    for form in (
        rf"{_WEEKDAY}{_DAY}[-./ ]{{0,3}}{_MONTH}[-./, ]{{0,3}}(?P<year>\d{{4}}|\d\d)",  # 12MAR2024, 12-Mar-24
        rf"{_WEEKDAY}{_MONTH}[-./ ]{{1,2}}{_DAY}[-./, ]{{1,2}}(?P<year>\d{{4}})",  # March 12, 2024
        rf"(?P<year>\d{{4}})[-./ ]?{_MONTH}[-./ ]?{_DAY}",  # 2024-Mar-12
        rf"{_MONTH}[-./ ]{{0,2}}(?P<year>(?:19|20)\d\d)(?P<day>)",  # MAR2024
    )
)
_LEGACY_NAMED: Final = re.compile(
    r"(?P<day>\d{1,2})[-. ]+(?P<month>[A-Za-z]{3})[a-z]*[-. ,]+(?P<year>\d{4})",
)
_CLOCK: Final = re.compile(r"(\d+):(\d\d)(?::(\d\d))?(?:[.,]\d+)? ?([ap]m)?", re.IGNORECASE)
"""A time of day, with groups for the hours, the minutes, the seconds, and am or pm."""
_MONTH_NAMES: Final = (
    "jan january januar januari janv janvier jän jänner ene enero gen gennaio",
    "feb february februar februari fév févr février febrero febbraio",
    "mar march mär märz mrz mrt maart mars marzo",
    "apr april avr avril abr abril aprile",
    "may mai mei mayo mag maggio",
    "jun june juni juin junio giu giugno",
    "jul july juli juil juillet julio lug luglio",
    "aug august augustus août ago agosto",
    "sep sept september septembre septiembre set settembre",
    "oct october okt oktober octobre octubre ott ottobre",
    "nov november novembre noviembre",
    "dec december dez dezember déc décembre dic diciembre dicembre",
)
"""The months in English, German, Dutch, French, Spanish and Italian."""
_MONTHS: Final = {name: number for number, names in enumerate(_MONTH_NAMES, 1) for name in names.split()}
_ENGLISH: Final = {names[:3]: number for number, names in enumerate(_MONTH_NAMES, 1)}
_FIRST_SHORT_YEAR: Final = 1930
"""The first year that two digits can mean, as in Excel."""


class AmbiguousDateError(ValueError):
    """The order of a date's parts is unknown. The message quotes the date and gives the reason."""


class Dates(NamedTuple):
    """The cells of a column that have the form of a date.

    Attributes:
        days: The days since 1970 of each such cell, or NaN if there is no such day.
        order: The order of the parts, or "" if the months have names.
        warning: What had to be guessed, if anything.
    """

    days: dict[str, float]
    order: DateOrder = ""
    warning: str = ""


def has_month_name(cell: str) -> bool:
    """Return whether a cell is a date whose month is written as a name."""
    return _match_named(cell) is not None


def _match_named(cell: str) -> re.Match[str] | None:
    matches = (form.fullmatch(cell) for form in _NAMED)
    return next((match for match in matches if match and _month(match["month"])), None)


def _month(name: str) -> int:
    return _MONTHS.get(name.casefold(), 0)


def parse_named_dates(words: Sequence[str], *, legacy: bool = False) -> Dates:
    """Parse the cells whose month is written as a name. A month without a day means its first day."""
    days = {}
    warning = ""
    for word in words:
        if legacy:
            if match := _LEGACY_NAMED.fullmatch(word):
                month = _ENGLISH.get(match["month"].casefold(), 0)
                days[word] = _days(int(match["year"]), month, int(match["day"]))
        elif match := _match_named(word):
            year = int(match["year"])
            if len(match["year"]) == 2:
                year = _FIRST_SHORT_YEAR + (year - _FIRST_SHORT_YEAR) % 100
                warning = warning or (
                    f"has years of two digits, which are read as {_FIRST_SHORT_YEAR} to "
                    f"{_FIRST_SHORT_YEAR + 99} ({word!r} is in {year}): export four digits if that is wrong"
                )
            days[word] = _days(year, _month(match["month"]), int(match["day"] or 1), match["time"])
    return Dates(days, warning=warning)


def is_numeric_date(cell: str) -> bool:
    """Return whether a cell has the form of a date that is written in digits."""
    return _NUMERIC.fullmatch(cell) is not None


def parse_numeric_dates(words: Sequence[str], order: DateOrder, *, legacy: bool = False) -> Dates:
    """Parse the cells that are dates in digits, in the order that they prove, or else in ``order``.

    Raises:
        AmbiguousDateError: If neither the cells nor ``order`` tell day, month and year apart.
    """
    matches = {word: match for word in words if (match := _NUMERIC.fullmatch(word))}
    order = _infer_order([match for match in matches.values() if len(match[1]) != 4], order)
    groups = {"ymd": (1, 3, 4), "dmy": (4, 3, 1), "mdy": (4, 1, 3)}  # of the year, the month and the day

    def days(match: re.Match[str]) -> float:
        cell_order = "ymd" if len(match[1]) == 4 else order
        year, month, day = (int(match[group]) for group in groups[cell_order])
        return _days(year, month, day, None if legacy else match["time"])

    return Dates({word: days(match) for word, match in matches.items()}, order)


def _infer_order(dates: Sequence[re.Match[str]], given: DateOrder) -> DateOrder:
    """Return the order of a column whose ``dates`` do not begin with a year of four digits."""
    if not dates:
        return "ymd"
    if short := next((match for match in dates if len(match[4]) != 4), None):
        raise AmbiguousDateError(f"{short[0]} may begin or end with its year")
    first, second = (max(int(match[group]) for match in dates) for group in (1, 3))
    if first > 12 or dates[0][2] == ".":  # 12.03.2024
        return "dmy"
    if second > 12:  # 03/13/2024
        return "mdy"
    if given not in ("dmy", "mdy"):
        raise AmbiguousDateError(f"{dates[0][0]} may be day/month or month/day")
    return given


def _days(year: int, month: int, day: int, time: str | None = None) -> float:
    """Return the days since 1970, with the time of day as a fraction, or NaN for an invalid date."""
    try:
        days = float((date(year, month, day) - date(1970, 1, 1)).days)
    except ValueError:
        return float("nan")
    if (clock := _CLOCK.match(time or "")) is None:
        return days
    hours = int(clock[1])
    if am_or_pm := clock[4]:
        hours %= 12
        if am_or_pm.lower() == "pm":
            hours += 12
    return (days * 86_400 + hours * 3600 + int(clock[2]) * 60 + int(clock[3] or 0)) / 86_400
