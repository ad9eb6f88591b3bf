"""Amounts of money, such as "$1,234.50", "-5 €" and the accountant's "($5.00)"."""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from hpc_fl.errors import few

_SIGNS: Final = "$¢£¥฿\u20a0-\u20bf\uffe0\uffe1\uffe5\uff04"
_CODES: Final = r"USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|SEK|NOK|DKK|PLN|CZK|BRL|S?Fr\.|kr\.?|zł|Kč"
_CURRENCY: Final = re.compile(rf"(?<![^\W\d])(?:[A-Z]{{0,2}}[{_SIGNS}]|{_CODES})(?![^\W\d])")
_SYNONYMS: Final = {"USD": "$", "US$": "$", "EUR": "€", "GBP": "£", "INR": "₹", "Fr.": "CHF", "SFr.": "CHF"}
_AMOUNT: Final = re.compile(
    r"(?P<open>\()? ?(?P<sign>[-+\u2212\u2013])? ?(?P<digits>[.,]?\d[\d.,'\u2019 ]*?) ?"
    r"(?(open)\)|(?P<after>-)?)"
)
_LAKHS: Final = re.compile(r"\d{1,2}(,\d\d)+,\d{3}(\.\d*)?")
"""The Indian grouping of digits, as in 12,34,567."""
_MAX_LENGTH: Final = 64
"""The length of the longest cell that may be an amount."""


class Amounts(NamedTuple):
    """A column's cells without their currency signs, with a remark and a warning (each may be empty)."""

    words: Sequence[str]
    remark: str = ""
    warning: str = ""


def split_currency(cell: str) -> tuple[str, str]:
    """Return an amount as a signed number without its currency, and the currency ("" if it has none).

    Parentheses and a trailing minus make an amount negative. Any other cell is returned unchanged.
    """
    if len(cell) > _MAX_LENGTH:
        return cell, ""
    if symbol := _CURRENCY.search(cell):
        before, after = (part.strip("\"'") for part in (cell[: symbol.start()], cell[symbol.end() :]))
        if any(map(str.isdigit, before)) and any(map(str.isdigit, after)):  # a range, such as 5$-10
            return cell, ""
        currency = _SYNONYMS.get(symbol[0], symbol[0])
        rest = " ".join((before + after).split())
        if rest == "-":  # zero in Excel's accounting format
            return "0", currency
    elif ("(" in cell or cell.endswith("-")) and ("." in cell or "," in cell):
        # A negative amount without a currency, such as (5.00) or 5.00-.
        currency = ""
        rest = cell.strip()
    else:
        return cell, ""

    if (amount := _AMOUNT.fullmatch(rest)) is None:
        return cell, ""
    digits = amount["digits"].replace(",", "") if _LAKHS.fullmatch(amount["digits"]) else amount["digits"]
    negative = amount["open"] or amount["after"] or amount["sign"] not in (None, "+")
    return f"-{digits}" if negative else digits, currency


def strip_currencies(words: Sequence[str]) -> Amounts:
    """Apply :func:`split_currency` to a column's cells, and warn if they are in several currencies."""
    split = [*map(split_currency, words)]
    bare = [word for word, _ in split]
    currencies = sorted({currency for _, currency in split} - {""})
    if len(currencies) > 1:
        warning = f"mixes the currencies {few(currencies)}, which are not converted: use one currency"
        return Amounts(bare, warning=warning)
    if currencies:
        return Amounts(bare, f"numbers without their {currencies[0]}")
    negative = (f"{word!r} as {read}" for word, read in zip(words, bare, strict=True) if word != read)
    return Amounts(bare, next(negative, ""))
