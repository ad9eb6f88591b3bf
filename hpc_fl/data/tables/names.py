"""Normalisation of column names, and selection of the feature and target columns."""

import re
from collections.abc import Sequence
from pathlib import Path

from hpc_fl.errors import DataError, few

_NAMELESS = re.compile(r"(Unnamed: \d+|__index_level_\d+__)?")
"""The placeholder names that pandas gives to unnamed columns."""
_ID_NAME = re.compile(
    r"(.*[\W_])?(id|nr|no|num|number|\w*nummer|numéro|index|idx|row|case|obs|#|mrn|pid"
    r"|patient|patientin|person|proband|participant|subject)\.?",
    re.IGNORECASE,
)
_CAMEL_CASE_ID_NAME = re.compile(r".*[a-z](ID|Id|Nr|No)")
"""Identifier names in camel case, such as PatientID. ``_ID_NAME`` matches patient_id and Fallnummer."""


ALL = ("*",)
"""The value of ``features`` that selects every column but the target, including row numbers and ids."""


def is_id_name(name: str) -> bool:
    """Return whether a column name suggests an identifier, such as ``patient_id``."""
    return bool(_ID_NAME.fullmatch(name) or _CAMEL_CASE_ID_NAME.fullmatch(name))


def normalise_name(name: str) -> str:
    """Normalise a name for comparison: fold its case, and drop extra whitespace, quotes and a leading "#"."""
    return _clean(name.lstrip("#").casefold())


def display_names(names: Sequence[str]) -> tuple[str, ...]:
    """Clean up column names for display. Placeholder names become empty strings."""
    shown = map(_clean, names)
    return tuple("" if _NAMELESS.fullmatch(name) else name for name in shown)


def _clean(name: str) -> str:
    """Strip surrounding quotes and collapse whitespace, including line breaks."""
    return " ".join(name.strip(" \"'").split())


def select_columns(path: Path, present: Sequence[str], target: str, features: Sequence[str]) -> list[int]:
    """Return the column indices of the features, followed by that of the target.

    If ``features`` is empty or :data:`ALL`, every column but the target is a feature.
    """
    named = () if tuple(features) == ALL else features
    wanted = [_column_index(path, present, name) for name in (*named, target)]
    return wanted if named else [index for index in range(len(present)) if index != wanted[-1]] + wanted


def _column_index(path: Path, present: Sequence[str], name: str) -> int:
    """Return the index of the column ``name``: an exact match, or else the only match after normalisation."""
    for found in (
        [index for index, other in enumerate(present) if other == name],
        [index for index, other in enumerate(present) if normalise_name(other) == normalise_name(name)],
    ):
        if len(found) > 1:
            places = " and ".join(str(index + 1) for index in found)
            raise DataError(
                f"{path}: columns {places} are both called {name!r}: give them names of their own"
            )
        if found:
            return found[0]
    raise DataError(
        f"{path} has no column {name!r}; it has {few([*filter(None, present)])}: see data.target, "
        "data.features and data.id"
    )
