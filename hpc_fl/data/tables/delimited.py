"""Text with something between its cells, as spreadsheets, R and pandas write it."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

import numpy as np

from hpc_fl.data.tables.cells import decimal_mark
from hpc_fl.data.tables.form import Form, Row, find_form, is_beside
from hpc_fl.data.tables.names import choose, plain
from hpc_fl.data.tables.table import Columns, Table, has_fractions
from hpc_fl.data.tables.text import Text, read_text, single_spaced
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    import pyarrow as pa

_BLOCK: Final = 4 << 20
_PLAIN: Final = re.compile(r"\s*[+-]?[\d.,]*([eE][+-]?\d+)?\s*")


def read_delimited(path: Path, target: str, features: Sequence[str], decimal: str | None = None) -> Table:
    """The same as :func:`open_delimited`, as numbers."""
    columns, remarks = open_delimited(path, target, features, decimal)
    return columns.table(remarks)


def open_delimited(
    path: Path,
    target: str,
    features: Sequence[str],
    decimal: str | None = None,
    *,
    as_text: Collection[str] = (),
    blank_rows: bool = False,
) -> tuple[Columns, Sequence[str]]:
    """Columns by the names in the first line that has ``target``, and what was assumed. ``decimal``: the sign
    before decimals; None: the one that the cells prove. ``as_text``: plain names of columns whose cells stay
    as they are written. ``blank_rows``: whether rows of empty cells count.
    """
    text = read_text(path, target)
    form = find_form(text, target)
    chosen = choose(path, form.names, target, features)
    if not form.sample:
        raise DataError(f"{path} has no rows")
    proven: dict[int, str] = {}
    mark, remarks = _decimal(path, form, chosen, form.sample, proven, decimal)
    words = frozenset(place for place in chosen if plain(form.names[place]) in as_text)
    content = _parse(text, form, chosen, mark or ".", words)
    if not mark and any(map(has_fractions, content.columns)):
        mark, remarks = _decimal(path, form, chosen, _rows(text, form), proven)
        content = _parse(text, form, chosen, mark, words) if mark == "," else content
    if not blank_rows:
        content = _without_blank_rows(text, form, chosen, content)

    def place(row: int, column: int) -> tuple[str, str]:
        line, cells = next(islice(_rows(text, form), row, None))
        return f"line {line}", cells[column]

    remarks = [*filter(None, [text.remark]), *form.remarks, *remarks]
    return Columns(path, form.names, chosen, bool(features), content, place, mark or ".", proven), remarks


def _decimal(
    path: Path,
    form: Form,
    chosen: Sequence[int],
    rows: Iterable[Row],
    proven: dict[int, str],
    given: str | None = None,
) -> tuple[str, list[str]]:
    """The sign before decimals, ``given`` or found, empty where none has any, and remarks on it; ``proven``
    gets that of each place whose cells leave no doubt. Raises DataError where it could as well group
    thousands.
    """
    doubtful: dict[int, tuple[int, str]] = {}
    for line, row in rows:
        for place in chosen:
            sign, sure = decimal_mark(row[place] if place < len(row) else "")
            if sure:
                proven.setdefault(place, sign)
            elif sign:
                doubtful.setdefault(place, (line, row[place]))
    if given:
        return given, []
    signs = set(proven.values())
    mark = next(iter(proven.values()), "")
    unclear = [found for place, found in doubtful.items() if place not in proven]
    if unclear and len(signs) != 1:
        line, cell = unclear[0]
        if form.mark != "," or "," in cell:
            raise DataError(
                f"{path}, line {line}: {cell} may have decimals or be a number of thousands; say which sign "
                "stands before decimals: data.decimal='.' or data.decimal=','"
            )
        mark = "."
    guessed = [
        f"{cell} with {mark!r} before decimals (data.decimal)"
        if mark in cell
        else f"{cell} in thousands (data.decimal)"
        for _, cell in unclear
    ]
    commas = "decimal commas" + " in some columns" * (len(signs) > 1)
    return mark, [commas] * ("," in signs or mark == ",") + guessed[:1]


class _Rest:
    """What is left of a text, as the UTF-8 bytes that pyarrow reads."""

    closed = False

    def __init__(self, file: TextIO, mark: str) -> None:
        self._file, self._aligned = file, mark == " "

    def read(self, size: int = _BLOCK) -> bytes:
        if self._aligned:
            return "".join(map(single_spaced, self._file.readlines(size // 4))).encode()
        return self._file.read(size // 4).encode()

    def readable(self) -> bool:
        return True

    def close(self) -> None:
        self._file.close()


def _parse(
    text: Text,
    form: Form,
    chosen: Sequence[int],
    decimal: str,
    words: Collection[int] = (),
    *,
    expected: bool = True,
) -> pa.Table:
    """The chosen columns, with null for empty cells; numbers where all cells of a column are such, but for
    those of ``words``. ``expected``: columns whose first cells are numbers are taken for numbers, which needs
    half the memory.
    """
    import pyarrow as pa
    from pyarrow import csv

    whole = (
        place
        for place in chosen
        if expected
        and place not in words
        and all(_PLAIN.fullmatch(row[place]) for _, row in form.sample if len(row) > place)
    )
    with text.open() as file:
        for _ in range(form.start):
            file.readline()
        try:
            return csv.read_csv(
                _Rest(file, form.mark),
                csv.ReadOptions(column_names=[*map(str, range(len(form.names)))], block_size=_BLOCK),
                csv.ParseOptions(
                    delimiter=form.mark,
                    newlines_in_values=text.quotes,
                    invalid_row_handler=lambda row: (
                        "skip" if is_beside(row.text.split(form.mark), 0) else "error"
                    ),
                ),
                csv.ConvertOptions(
                    include_columns=[*map(str, chosen)],
                    column_types={str(place): pa.float64() for place in whole}
                    | {str(place): pa.string() for place in words},
                    null_values=[""],
                    strings_can_be_null=True,
                    true_values=["true", "True", "TRUE"],
                    false_values=["false", "False", "FALSE"],
                    decimal_point=decimal,
                ),
            )
        except pa.ArrowInvalid as error:
            if not expected:
                why = _uneven(text, form) or f"{text.path} cannot be read as a table: {error}"
                raise DataError(why) from error
    return _parse(text, form, chosen, decimal, words, expected=False)


def _without_blank_rows(text: Text, form: Form, chosen: Sequence[int], content: pa.Table) -> pa.Table:
    """Without the rows of empty cells that spreadsheets add; a row that is empty in chosen columns alone is
    one with gaps.
    """

    def blank(table: pa.Table) -> Any:
        return np.logical_and.reduce([column.is_null().to_numpy() for column in table.columns])

    if not all(column.null_count for column in content.columns):
        return content
    empty = blank(content)
    others = [place for place in range(len(form.names)) if place not in chosen]
    if others and empty.any():
        empty &= blank(_parse(text, form, others, "."))
    return content.filter(~empty)


def _rows(text: Text, form: Form) -> Iterator[Row]:
    """The rows of data, each with its line."""
    rows = text.rows(form.mark)
    width = len(form.names)
    return ((line, row) for line, row in rows if line > form.start and not is_beside(row, width))


def _uneven(text: Text, form: Form) -> str:
    """The first row that is not as long as the names; empty where all are."""
    names = len(form.names)
    for line, row in _rows(text, form):
        if len(row) == names:
            continue
        where = f"{text.path}, line {line}"
        if len(row) < names:
            missing = form.names[len(row)]
            return (
                f"{where}, column {missing!r}: got '', expected a number; the row has {len(row)} cells, and "
                f"there are {names} names: is it cut off, or a note?"
            )
        why = (
            "decimal commas without quotes, or row names without a name above them? Save the table with "
            "semicolons between its cells"
            if form.mark == ","
            else "put text that contains what separates cells into quotes"
        )
        return f"{where} has {len(row)} cells, and there are {names} names: {why}"
    return ""
