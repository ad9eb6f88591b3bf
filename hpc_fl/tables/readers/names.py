"""Normalisation of column names and of text cells."""

import re
from collections.abc import Sequence
from typing import Final
from unicodedata import normalize

from hpc_fl.data.names import clean_name, normalise_name

_NAMELESS = re.compile(r"(Unnamed: \d+|__index_level_\d+__)?")
"""The placeholder names that pandas gives to unnamed columns."""
_ID_NAME = re.compile(
    r"(.*[\W_])?(id|nr|no|num|number|\w*nummer|numéro|index|idx|row|case|obs|#|mrn|pid"
    r"|patient|patientin|person|proband|participant|subject)\.?",
    re.IGNORECASE,
)
_CAMEL_CASE_ID_NAME = re.compile(r".*[a-z](ID|Id|Nr|No)")
"""Identifier names in camel case, such as PatientID. ``_ID_NAME`` matches patient_id and Fallnummer."""
_INVISIBLE: Final = dict.fromkeys(map(ord, "\u00ad\u200b\u2060\ufeff"))
"""A translation that deletes soft hyphens, zero-width spaces and stray byte order marks."""
MAX_NORMALISED: Final = 1000
"""The length of the longest text that is normalised. Sorting combining marks takes quadratic time."""

ALL = ("*",)
"""The value of ``features`` that selects every column but the target, including row numbers and ids."""


def is_id_name(name: str) -> bool:
    """Return whether a column name suggests an identifier, such as ``patient_id``."""
    end = name[-40:]  # Only the end matters, and the patterns backtrack.
    return bool(_ID_NAME.fullmatch(end) or _CAMEL_CASE_ID_NAME.fullmatch(end))


def compose(text: str) -> str:
    """Return text with composed accents (Unicode's NFC), and without invisible characters."""
    if text.isascii() or len(text) > MAX_NORMALISED:
        return text
    return normalize("NFC", text.translate(_INVISIBLE))


def column_key(name: str) -> str:
    """Return the key under which a column is looked up: its normalised name, with composed accents."""
    if name.isascii() and name.isidentifier():  # the usual case, which wide tables repeat often
        return name.lower()
    return normalise_name(compose(name))


def display_names(names: Sequence[str], *, legacy: bool = False) -> tuple[str, ...]:
    """Clean up column names: placeholders become "", and accents are composed unless ``legacy`` is set."""
    shown = map(clean_name, names if legacy else map(compose, names))
    return tuple("" if _NAMELESS.fullmatch(name) else name for name in shown)
