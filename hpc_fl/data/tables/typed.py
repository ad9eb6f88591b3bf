"""Reading a table of any supported file type into typed columns of numbers, dates and text."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from hpc_fl.data.tables.delimited import open_delimited
from hpc_fl.data.tables.names import is_id_name, normalise_name
from hpc_fl.data.tables.raw import KnownType, RawColumn, RawTable
from hpc_fl.data.tables.table import REPEATS, Columns, describe_id_values, open_parquet
from hpc_fl.data.tables.type_inference import UntypedColumn
from hpc_fl.errors import DataError

TEXT: Final = (".csv", ".tsv", ".txt", ".xlsx", ".xls", ".ods")
"""The suffixes of files that are delimited text, or workbooks that are converted to it."""
_TOTAL_LABELS: Final = frozenset(
    ("total", "totals", "sum", "summe", "gesamt", "somme", "totale", "suma", "average", "mean")
)
"""Labels that mark the last row of a table as a row of totals."""
_READERS: Final[dict[str, Callable[..., tuple[Columns, Sequence[str]]]]] = {
    **dict.fromkeys(TEXT, open_delimited),
    ".parquet": open_parquet,
}


def open_table(
    path: Path,
    target: str,
    features: Sequence[str] = (),
    decimal: str | None = None,
    known: Mapping[str, KnownType] | None = None,
    *,
    blank_rows: bool = False,
) -> RawTable:
    """Read a table into typed columns, keeping missing values.

    Args:
        path: The file, whose suffix selects the reader.
        target: The target column.
        features: The feature columns. If empty, all other columns but row names and ids.
        decimal: The decimal mark. None infers it from the cells.
        known: The types of some columns, by name. The other types are inferred.
        blank_rows: Keep rows in which every cell is empty.

    Raises:
        DataError: If the file cannot be read, lacks a column, or has ambiguous cells.
    """
    if (reader := _READERS.get(path.suffix.lower())) is None:
        raise DataError(f"{path}: expected a name that ends with {', '.join(_READERS)}")
    if not path.is_file():
        raise DataError(f"{path.absolute()} is not there")
    known = {normalise_name(name): one for name, one in (known or {}).items()}
    text_columns = [name for name, one in known.items() if one.kind == "text"]
    columns, remarks = reader(path, target, features, decimal, as_text=text_columns, blank_rows=blank_rows)

    def again(names: Collection[str]) -> RawTable:
        return open_table(path, target, features, decimal, dict.fromkeys(names, KnownType("text")))

    return _to_raw_table(columns, remarks, known, again)


def open_targets(
    path: Path, targets: Sequence[str], features: Sequence[str] = (), decimal: str | None = None
) -> RawTable:
    """Read a table as :func:`open_table` does, but with one or more target columns."""
    first, *others = targets
    table = open_table(path, first, features, decimal, blank_rows=bool(others))
    if not others:
        return table
    more = tuple(open_table(path, one, (first,), decimal, blank_rows=True).target for one in others)
    named = {*map(normalise_name, targets)}

    def joined(table: RawTable) -> RawTable:
        kept = tuple(one for one in table.features if normalise_name(one.name) not in named)
        return replace(table, features=kept, more=more, again=again)

    def again(names: Collection[str]) -> RawTable:
        as_text = dict.fromkeys(names, KnownType("text"))
        return joined(open_table(path, first, features, decimal, as_text, blank_rows=True))

    return joined(table)


def _to_raw_table(
    columns: Columns,
    remarks: Sequence[str] = (),
    known: Mapping[str, KnownType] | None = None,
    again: Callable[[Collection[str]], RawTable] | None = None,
) -> RawTable:
    """Infer each column's type, and drop the columns that are not features.

    ``known`` gives types by normalised name, and ``again`` is :attr:`RawTable.again`. Raise DataError for an
    ambiguous cell, a duplicate column name, or a row of totals.
    """
    notes, features = list(remarks), list[RawColumn]()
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
        notes += [f"{columns.name(column)}: {parsed.remark}"] * bool(parsed.remark)
        features.append(parsed)
    duplicates = [
        name for name, number in Counter(normalise_name(one.name) for one in features).items() if number > 1
    ]
    if duplicates:
        raise DataError(
            f"{columns.path}: two columns are called {duplicates[0]!r}: give them names of their own"
        )
    parsed = _to_raw_column(columns, target, known or {}, is_target=True)
    notes += [f"{columns.name(target)}: {parsed.remark}"] * bool(parsed.remark)
    _refuse_totals(columns, [*features, parsed])
    return RawTable(tuple(features), parsed, tuple(notes), again, tuple(columns.names))


def _refuse_totals(columns: Columns, found: Sequence[RawColumn]) -> None:
    """Raise DataError if the last row holds the sums of the other rows, or is labelled as a total."""
    measured = [np.nan_to_num(one.values) for one in found if one.kind == "number"]
    if len(measured) > 1:
        *x, y = measured
        columns.refuse_totals(np.stack(x, 1), y)
    for column in columns.content.columns:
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

    content, name = columns.content.column(column), columns.title(column)
    if types.is_dictionary(content.type):
        content = content.cast(content.type.value_type)
    if (declared := known.get(normalise_name(name))) is not None and declared.kind == "text":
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
    if not (types.is_string(content.type) or types.is_large_string(content.type)):
        values = content.cast("float64", safe=False).to_numpy()
        return RawColumn(name, "number", np.where(np.isfinite(values), values, np.nan))
    coded = content.fill_null("").dictionary_encode().unify_dictionaries()
    words = [" ".join(word.split()) for word in coded.chunk(0).dictionary.to_pylist()]
    codes = np.concatenate([chunk.indices.to_numpy() for chunk in coded.chunks])
    reader = UntypedColumn(str(columns.path), name, words, codes, columns.sign(column), is_target)
    return reader.read(declared)
