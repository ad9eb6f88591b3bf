"""A table of any form, by the name of its file, as columns with gaps, dates and text."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from hpc_fl.data.tables.delimited import open_delimited
from hpc_fl.data.tables.names import is_number, plain
from hpc_fl.data.tables.raw import Known, RawColumn, RawTable
from hpc_fl.data.tables.table import REPEATS, Columns, numbering, open_parquet
from hpc_fl.data.tables.type_inference import Words
from hpc_fl.errors import DataError

TEXT: Final = (".csv", ".tsv", ".txt", ".xlsx", ".xls", ".ods")
"""How the names of files end that are text, or are read as such."""
_SUMS: Final = frozenset(
    ("total", "totals", "sum", "summe", "gesamt", "somme", "totale", "suma", "average", "mean")
)
"""What the last row of a table may be called that no row is."""
_OPENED_BY: Final[dict[str, Callable[..., tuple[Columns, Sequence[str]]]]] = {
    **dict.fromkeys(TEXT, open_delimited),
    ".parquet": open_parquet,
}


def open_table(
    path: Path,
    target: str,
    features: Sequence[str] = (),
    decimal: str | None = None,
    known: Mapping[str, Known] | None = None,
    *,
    blank_rows: bool = False,
) -> RawTable:
    """The ``features`` (none: all columns but the targets) as they are in the file. ``known``: what is known
    of some, by name; ``decimal``: the sign before decimals, None: the one that cells prove; ``blank_rows``:
    whether empty rows count. Raises DataError, naming the file.
    """
    if (opened := _OPENED_BY.get(path.suffix.lower())) is None:
        raise DataError(f"{path}: expected a name that ends with {', '.join(_OPENED_BY)}")
    if not path.is_file():
        raise DataError(f"{path.absolute()} is not there")
    known = {plain(name): one for name, one in (known or {}).items()}
    words = [name for name, one in known.items() if one.kind == "text"]
    columns, remarks = opened(path, target, features, decimal, as_text=words, blank_rows=blank_rows)

    def again(names: Collection[str]) -> RawTable:
        return open_table(path, target, features, decimal, dict.fromkeys(names, Known("text")))

    return _table(columns, remarks, known, again)


def open_targets(
    path: Path, targets: Sequence[str], features: Sequence[str] = (), decimal: str | None = None
) -> RawTable:
    """The same with several targets, of which each is read by itself."""
    first, *others = targets
    table = open_table(path, first, features, decimal, blank_rows=bool(others))
    if not others:
        return table
    more = tuple(open_table(path, one, (first,), decimal, blank_rows=True).target for one in others)
    named = {*map(plain, targets)}

    def joined(table: RawTable) -> RawTable:
        kept = tuple(one for one in table.features if plain(one.name) not in named)
        return replace(table, features=kept, more=more, again=again)

    def again(names: Collection[str]) -> RawTable:
        as_text = dict.fromkeys(names, Known("text"))
        return joined(open_table(path, first, features, decimal, as_text, blank_rows=True))

    return joined(table)


def _table(
    columns: Columns,
    remarks: Sequence[str] = (),
    known: Mapping[str, Known] | None = None,
    again: Callable[[Collection[str]], RawTable] | None = None,
) -> RawTable:
    """All columns that may be features, and the target. ``known``: by plain name; ``again``: see RawTable.
    Raises DataError for a cell that can be read in two ways, two columns of one name, and a row of totals.
    """
    said, features = list(remarks), list[RawColumn]()
    *others, target = range(len(columns.chosen))
    for column in others:
        if not columns.asked and (reason := columns.no_feature(column)):
            said.append(f"{columns.name(column)} {reason}")
            continue
        found = _column(columns, column, known or {})
        numbered = found.kind == "number" and is_number(found.name) and not columns.asked
        if numbered and (why := numbering(found.values, named=True)) and why != REPEATS:
            said.append(f"{columns.name(column)} {why} and is no feature")
            continue
        said += [f"{columns.name(column)}: {found.remark}"] * bool(found.remark)
        features.append(found)
    twice = [name for name, number in Counter(plain(one.name) for one in features).items() if number > 1]
    if twice:
        raise DataError(f"{columns.path}: two columns are called {twice[0]!r}: give them names of their own")
    found = _column(columns, target, known or {}, is_target=True)
    said += [f"{columns.name(target)}: {found.remark}"] * bool(found.remark)
    _refuse_totals(columns, [*features, found])
    return RawTable(tuple(features), found, tuple(said), again, tuple(columns.names))


def _refuse_totals(columns: Columns, found: Sequence[RawColumn]) -> None:
    """A last row with the sums of those above it, or one that is called so."""
    measured = [np.nan_to_num(one.values) for one in found if one.kind == "number"]
    if len(measured) > 1:
        *x, y = measured
        columns.refuse_totals(np.stack(x, 1), y)
    for column in columns.content.columns:
        word = column[-1].as_py()
        if (
            isinstance(word, str)
            and word.casefold().strip(" :") in _SUMS
            and word not in column[:-1].to_pylist()
        ):
            where, _ = columns.place(len(column) - 1, columns.chosen[0])
            raise DataError(f"{columns.path}, {where} is called {word!r}: remove it")


def _column(
    columns: Columns, column: int, known: Mapping[str, Known], *, is_target: bool = False
) -> RawColumn:
    from pyarrow import ArrowInvalid, compute, types

    content, name = columns.content.column(column), columns.title(column)
    if types.is_dictionary(content.type):
        content = content.cast(content.type.value_type)
    if (wanted := known.get(plain(name))) is not None and wanted.kind == "text":
        with suppress(ArrowInvalid):  # pandas makes decimals of whole numbers where there are gaps
            if types.is_floating(content.type):
                content = compute.if_else(compute.is_nan(content), None, content).cast("int64")
        content = compute.cast(content, "string")  # long whole numbers stay what they are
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
    places = np.concatenate([chunk.indices.to_numpy() for chunk in coded.chunks])
    reader = Words(str(columns.path), name, words, places, columns.sign(column), is_target)
    return reader.read(wanted)
