"""Reading a table of any supported file type into typed columns of numbers, dates and text."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import numpy as np

from hpc_fl.data.names import normalise_name
from hpc_fl.errors import DataError
from hpc_fl.tables.readers.arrow_text import distinct_text, is_text
from hpc_fl.tables.readers.formats import open_columns
from hpc_fl.tables.readers.identifiers import read_identifiers
from hpc_fl.tables.readers.limits import reporting_memory
from hpc_fl.tables.readers.names import column_key, compose, is_id_name
from hpc_fl.tables.readers.options import DEFAULTS, ReadOptions
from hpc_fl.tables.readers.parts import TableFile
from hpc_fl.tables.readers.raw import KnownType, RawColumn, RawTable
from hpc_fl.tables.readers.table import REPEATS, Columns, abridged, describe_id_values
from hpc_fl.tables.readers.type_inference import UntypedColumn

_TOTAL_LABELS: Final = frozenset(
    ("total", "totals", "sum", "summe", "gesamt", "somme", "totale", "suma", "average", "mean")
)
"""Labels that mark the last row of a table as a row of totals."""


def open_table(
    path: TableFile,
    target: str,
    features: Sequence[str] = (),
    decimal: str | None = None,
    known: Mapping[str, KnownType] | None = None,
    *,
    blank_rows: bool = False,
    options: ReadOptions = DEFAULTS,
) -> RawTable:
    """Read a table into typed columns, keeping missing values.

    Args:
        path: The file, whose suffix selects the reader.
        target: The target column.
        features: The feature columns. If empty, all other columns but row names and ids.
        decimal: The decimal mark. None infers it from the cells.
        known: The types of some columns, by name. The other types are inferred.
        blank_rows: Keep rows in which every cell is empty.
        options: The user's declarations about the table.

    Raises:
        DataError: If the file cannot be read, exceeds a limit, lacks a column, or has ambiguous cells.
    """
    known = {column_key(name): known_type for name, known_type in (known or {}).items()}
    as_text = {name for name, known_type in known.items() if known_type.kind == "text"}

    def again(names: Collection[str]) -> RawTable:
        types = dict.fromkeys(map(column_key, names), KnownType("text"))
        return open_table(
            path, target, features, decimal, known | types, blank_rows=blank_rows, options=options
        )

    with reporting_memory(path):
        columns, remarks = open_columns(
            path, target, features, decimal, options, as_text=as_text, blank_rows=blank_rows
        )
        return _to_raw_table(columns, remarks, known, again)


def open_targets(
    path: TableFile,
    targets: Sequence[str],
    features: Sequence[str] = (),
    decimal: str | None = None,
    *,
    known: Mapping[str, KnownType] | None = None,
    options: ReadOptions = DEFAULTS,
) -> RawTable:
    """Read a table as :func:`open_table` does, but with one or more target columns."""
    first, *others = targets
    table = open_table(path, first, features, decimal, known, blank_rows=bool(others), options=options)
    if not others:
        return table
    # Each further target is read in a pass of its own. Blank rows are kept, so that all passes line up.
    without_ids = replace(options, id_column=None)
    more = tuple(
        open_table(path, name, (first,), decimal, known, blank_rows=True, options=without_ids).target
        for name in others
    )
    named = {*map(column_key, targets)}

    def joined(read: RawTable) -> RawTable:
        kept = tuple(column for column in read.features if column_key(column.name) not in named)
        return replace(read, features=kept, more=more, again=again)

    def again(names: Collection[str]) -> RawTable:
        assert table.again is not None
        return joined(table.again(names))

    return joined(table)


def _to_raw_table(
    columns: Columns,
    remarks: Sequence[str] = (),
    known: Mapping[str, KnownType] | None = None,
    again: Callable[[Collection[str]], RawTable] | None = None,
) -> RawTable:
    """Infer each column's type, and drop the columns that are not features.

    ``known`` gives types by :func:`column_key`, and ``again`` is :attr:`RawTable.again`. Raise DataError
    for an ambiguous cell, a duplicate column name, or a row of totals.
    """
    notes = list(remarks)
    features = list[RawColumn]()
    *others, target = range(len(columns.chosen))
    for column in others:
        if not columns.asked and (reason := columns.no_feature(column)):
            notes.append(f"{columns.name(column)} {reason}")
            continue
        parsed = _to_raw_column(columns, column, known or {})
        numbered = parsed.kind == "number" and is_id_name(parsed.name) and not columns.asked
        if numbered and (why := describe_id_values(parsed.values, named=True)) and why != REPEATS:
            notes.append(f"{columns.name(column)} {why} and is no feature")
            continue
        notes += columns.notes(column, parsed.remark, parsed.warning)
        features.append(parsed)

    name_counts = Counter(normalise_name(feature.name) for feature in features)
    duplicates = [name for name, count in name_counts.items() if count > 1]
    if duplicates:
        raise DataError(
            f"{columns.path}: two columns are called {duplicates[0]!r}: give them names of their own"
        )

    parsed = _to_raw_column(columns, target, known or {}, is_target=True)
    notes += columns.notes(target, parsed.remark, parsed.warning)
    _refuse_totals(columns, [*features, parsed])
    return RawTable(tuple(features), parsed, abridged(notes), again, tuple(columns.names), ids=columns.ids)


def _refuse_totals(columns: Columns, raw_columns: Sequence[RawColumn]) -> None:
    """Raise DataError if the last row holds the sums of the other rows, or is labelled as a total."""
    columns.refuse_totals([parsed.values for parsed in raw_columns if parsed.kind == "number"])
    for column in filter(is_text, columns.content.columns):
        word = column[-1].as_py()
        if (
            isinstance(word, str)
            and word.casefold().strip(" :") in _TOTAL_LABELS
            and word not in column[:-1].to_pylist()
        ):
            where, _ = columns.place(len(column) - 1, columns.chosen[0])
            raise DataError(f"{columns.path}, {where} is called {word!r}: remove it")


def _to_raw_column(
    columns: Columns, column: int, known: Mapping[str, KnownType], *, is_target: bool = False
) -> RawColumn:
    """Convert one Arrow column to numbers, dates or text, using its ``known`` type if there is one."""
    from pyarrow import ArrowInvalid, compute, types

    name = columns.title(column)
    place = columns.chosen[column]
    declared = known.get(column_key(name))
    if declared is not None and declared.verbatim:
        written = columns.content.column(column)
        missing = columns.selection.id_codes[place]
        return read_identifiers(columns.path, name, written, missing, rounded=place in columns.rounded)

    # Dates and numbers that Arrow has typed are returned at once. All else becomes text, to be inferred.
    content = columns.cells(column)
    if declared is not None and declared.kind == "text" and not is_text(content):
        with suppress(ArrowInvalid):  # pandas stores integers as floats if some are missing
            if types.is_floating(content.type):
                content = compute.if_else(compute.is_nan(content), None, content).cast("int64")
        content = compute.cast(content, "string")  # keeps every digit of long integers
    if types.is_date(content.type) or types.is_timestamp(content.type):
        seconds = compute.cast(content, "timestamp[s]", safe=False).cast("int64").cast("float64")
        return RawColumn(name, "date", seconds.to_numpy() / 86_400.0)
    if types.is_temporal(content.type):
        content = compute.cast(content, "string") if types.is_time(content.type) else content.cast("int64")
    if types.is_boolean(content.type):
        content = compute.if_else(content, "yes", "no")
    if not is_text(content):
        values = content.cast("float64", safe=False).to_numpy()
        return RawColumn(name, "number", np.where(np.isfinite(values), values, np.nan))

    cells, codes = distinct_text(content)
    words = [" ".join(word.split()) for word in (cells if columns.legacy else map(compose, cells))]
    mark = columns.sign(column)
    reader = UntypedColumn(str(columns.path), name, words, codes, mark, is_target, columns.legacy)
    return reader.read(declared)
