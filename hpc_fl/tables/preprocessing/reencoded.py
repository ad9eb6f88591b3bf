"""Refuses a table whose categories the run has learned under another encoding of the same bytes."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from typing import Final

from hpc_fl.errors import DataError
from hpc_fl.tables.preprocessing.preprocessor import Preprocessor
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.raw import RawTable

_CODE_PAGES: Final = (
    *(f"cp{number}" for number in (1252, 1250, 1251, 1253, 1254, 1255, 1256, 1257, 932, 949)),
    "gb18030",
    "big5",
)
"""Windows' code pages, among which the releases up to 0.10.0 chose by themselves."""


def require_same_encoding(recipe: Preprocessor, table: RawTable, encoding: str | None) -> None:
    """Raise DataError if the table has a learned category only under another code page.

    The model would get that category as zeros. ``encoding`` is that of the files that are not UTF-8.
    """
    columns = {column_key(column.name): column for column in table.features}
    for feature in recipe.features:
        column = columns.get(column_key(feature.name))
        if column is None or all(map(str.isascii, feature.words)):
            continue
        present = set(column.as_text().words)
        unknown = present.difference(feature.words)
        for learned in sorted(set(feature.words) - present):
            for word, first_encoding in _other_readings(learned, encoding):
                # Single characters of two alphabets may share their bytes by chance.
                if word in unknown and len(word) > 1:
                    raise DataError(
                        f"column {feature.name!r} holds {word!r}, which the run has learned as {learned!r} "
                        "under another encoding. Start a new run, or resume on the file as it was first "
                        f"saved, with data.encoding={first_encoding}"
                    )


def _other_readings(word: str, encoding: str | None) -> Iterator[tuple[str, str]]:
    """Yield each other reading of the bytes that a code page reads as ``word``, with that code page."""
    for first, now in product(_CODE_PAGES, [encoding] if encoding else _CODE_PAGES):
        with suppress(UnicodeError):
            yield word.encode(first).decode(now), first
