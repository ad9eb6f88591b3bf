"""Reader for Parquet files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.errors import DataError, few
from hpc_fl.tables.readers.identifiers import read_identifiers
from hpc_fl.tables.readers.limits import SHRINK, require_cells, require_width
from hpc_fl.tables.readers.names import column_key, display_names
from hpc_fl.tables.readers.options import DEFAULTS, ReadOptions
from hpc_fl.tables.readers.selection import select
from hpc_fl.tables.readers.table import Columns

if TYPE_CHECKING:
    import pyarrow as pa

_BATCH_ROWS: Final = 256
_MOST_THREADED_COLUMNS: Final = 1000
"""With threads, Arrow's peak memory for a wider table depends on how far one thread runs ahead of another."""


def open_parquet(
    path: Path,
    target: str,
    features: Sequence[str],
    decimal: str | None = None,
    *,
    options: ReadOptions = DEFAULTS,
) -> tuple[Columns, Sequence[str]]:
    """Read the feature and target columns of a Parquet file, and return them with remarks.

    ``decimal`` is the decimal mark of text cells.
    """
    import pyarrow as pa
    from pyarrow import parquet

    try:
        with parquet.ParquetFile(path) as file:
            metadata = file.metadata
            schema = file.schema_arrow
        require_width(path, len(schema))
        names = display_names(schema.names, legacy=options.legacy)
        _check_declared_names(path, names, options)
        selection = select(path, names, target, features, options)

        # An unnamed column of records is the index of a pandas table.
        kept = [
            index for index in selection.chosen if names[index] or not pa.types.is_nested(schema[index].type)
        ]
        if names[selection.chosen[-1]]:  # The target comes last, and must not be dropped.
            selection = replace(selection, chosen=kept)

        id_columns = [] if selection.id is None else [selection.id]
        wanted = sorted({*selection.chosen, *id_columns})
        cells = dict(zip(wanted, _read_columns(path, metadata, schema, wanted), strict=True))
        ids = None
        if (id_ := selection.id) is not None:
            ids = read_identifiers(path, names[id_], cells[id_], selection.id_codes[id_])
    except (pa.ArrowException, OSError, UnicodeError) as error:
        if isinstance(error, MemoryError):  # Arrow's own is an ArrowException too.
            raise
        why = " ".join(str(error).split())
        raise DataError(f"{path} cannot be read as Parquet ({why}): write it again") from error
    content = pa.table([cells[place] for place in selection.chosen], names=[*map(str, selection.chosen)])

    def place(row: int, column: int) -> tuple[str, str]:
        return f"row {row + 1}", str(cells[column].slice(row, 1).cast("string")[0].as_py())

    columns = Columns(path, names, selection, content, place, decimal or ".", ids=ids, legacy=options.legacy)
    return columns, selection.remarks


def _check_declared_names(path: Path, names: Sequence[str], options: ReadOptions) -> None:
    file_keys = [column_key(name) for name in names if name]
    if options.columns and options.header == "strict" and file_keys != [*map(column_key, options.columns)]:
        raise DataError(
            f"data.columns is for files without a header, and {path} has names of its own ({few(names)}): "
            "remove data.columns"
        )


def _read_columns(path: Path, metadata: Any, schema: pa.Schema, wanted: Sequence[int]) -> list[Any]:
    """Read the ``wanted`` columns, after checking that they fit into memory when they are unpacked.

    Text is first read as a dictionary, because one long value may be repeated in any number of rows.
    """
    import pyarrow as pa
    from pyarrow import compute, parquet

    if nested := [repr(schema[index].name) for index in wanted if pa.types.is_nested(schema[index].type)]:
        raise DataError(
            f"{path}: {few(nested)} holds lists or records: give each value a column of its own, or leave "
            "the column out by data.exclude"
        )

    # The metadata of single columns are not consulted: if they are damaged, Arrow aborts the process.
    groups = [metadata.row_group(number) for number in range(metadata.num_row_groups)]
    rows = sum(group.num_rows for group in groups)
    unpacked = sum(group.total_byte_size for group in groups)
    require_cells(path, rows, len(wanted), unpacked * len(wanted) / len(schema))

    # Columns of one name can be told apart by position only.
    names = [schema[index].name for index in wanted] if len({*schema.names}) == len(schema) else None
    text = [schema[index].name for index in wanted if str(schema[index].type).endswith(("string", "binary"))]
    try:
        with parquet.ParquetFile(path, metadata=metadata, read_dictionary=text, pre_buffer=False) as file:
            table = file.read(names, use_threads=len(wanted) <= _MOST_THREADED_COLUMNS)
    except (OSError, NotImplementedError) as error:
        if "implemented" not in str(error):
            raise
        table = _read_in_batches(path, metadata, names)
    table = table.select(names or wanted)
    table.validate(full=True)
    if not len(table):
        raise DataError(f"{path} has no rows")

    # Check the size that the text will have once its dictionaries are expanded.
    chunks = [chunk for column in table.columns if _has_text_dictionary(column) for chunk in column.chunks]
    lengths = (compute.binary_length(chunk.dictionary).take(chunk.indices) for chunk in chunks)
    text_bytes = sum(compute.sum(cell_lengths).as_py() or 0 for cell_lengths in lengths)
    require_cells(path, rows, len(wanted), 2 * text_bytes)
    return [_decoded(column) for column in table.columns]


def _read_in_batches(path: Path, metadata: Any, names: Sequence[str] | None) -> pa.Table:
    """Read a file whose text is delta-encoded, which Arrow cannot read as a dictionary, while it fits."""
    import pyarrow as pa
    from pyarrow import parquet

    batches = []
    nbytes = 0
    with parquet.ParquetFile(path, metadata=metadata, pre_buffer=False) as file:
        for batch in file.iter_batches(_BATCH_ROWS, columns=names):
            batches.append(batch)
            nbytes += batch.nbytes
            require_memory(f"{path}: its first {len(batches) * _BATCH_ROWS:,} rows", 3 * nbytes, SHRINK)
    return pa.Table.from_batches(batches)


def _has_text_dictionary(column: pa.ChunkedArray) -> bool:
    from pyarrow import types

    return types.is_dictionary(column.type) and str(column.type.value_type).endswith(("string", "binary"))


def _decoded(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column as plain numbers, times or strings. Bytes that are no UTF-8 become hexadecimal."""
    import pyarrow as pa

    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    if isinstance(column.type, pa.BaseExtensionType):
        column = column.cast(column.type.storage_type)
    if "binary" not in str(column.type) and str(column.type) != "string_view":
        return column
    try:
        return column.cast("large_string")
    except pa.ArrowInvalid:
        return pa.chunked_array([[cell and cell.hex() for cell in column.to_pylist()]], "large_string")
