"""The choice of a table's reader by the suffix of its name."""

from collections.abc import Collection, Sequence
from typing import Final

from hpc_fl.errors import DataError, MissingDataError
from hpc_fl.tables.readers.delimited import open_delimited
from hpc_fl.tables.readers.limits import reporting_memory
from hpc_fl.tables.readers.options import DEFAULTS, ReadOptions
from hpc_fl.tables.readers.parquet import open_parquet
from hpc_fl.tables.readers.parts import TableFile, TablePart
from hpc_fl.tables.readers.table import Columns, Table

TEXT: Final = (".csv", ".tsv", ".txt", ".tab", ".dat", ".data", ".xlsx", ".xlsm", ".xls", ".ods")
"""The suffixes of files that are delimited text, or workbooks that are converted to it."""
_PACKED: Final = (".gz", ".bz2", ".xz")


def open_columns(
    path: TableFile,
    target: str,
    features: Sequence[str],
    decimal: str | None,
    options: ReadOptions,
    *,
    as_text: Collection[str] = (),
    blank_rows: bool = False,
) -> tuple[Columns, Sequence[str]]:
    """Read the feature and target columns of a table in any format. See :func:`open_delimited`."""
    if isinstance(path, TablePart):
        whole, remarks = path.read_whole(target, tuple(features), decimal, options, frozenset(as_text))
        return path.select(whole), remarks
    suffix = path.suffix.lower()
    if suffix in _PACKED:
        raise DataError(f"{path} is packed ({suffix[1:]}): unpack it")
    if suffix not in (*TEXT, ".parquet") and not options.columns:
        raise DataError(
            f"{path}: expected a name that ends with {', '.join(TEXT)}, .parquet or, for arrays, .npz. A "
            "text file without a header may have any name, if data.columns names its columns"
        )
    if not path.is_file():
        raise MissingDataError(f"{path.absolute()} is not there")
    if suffix == ".parquet":
        return open_parquet(path, target, features, decimal, options=options)
    return open_delimited(
        path, target, features, decimal, as_text=as_text, blank_rows=blank_rows, options=options
    )


def read_numbers(
    path: TableFile,
    target: str,
    features: Sequence[str] = (),
    decimal: str | None = None,
    *,
    options: ReadOptions = DEFAULTS,
) -> Table:
    """Read a delimited file, a workbook or a Parquet file whose cells are all numbers.

    Args:
        path: The file, whose suffix selects the reader.
        target: The target column.
        features: The feature columns. If empty, all other columns but row names and ids.
        decimal: The decimal mark. None infers it from the cells.
        options: The user's declarations about the table.

    Returns:
        The features and the target, with remarks on what was assumed to read them.

    Raises:
        DataError: If the file cannot be read, exceeds a limit, or has a cell that is missing or no number.

    Example:
        >>> table = read_numbers(Path("patients.csv"), "died")  # doctest: +SKIP
    """
    with reporting_memory(path):
        columns, remarks = open_columns(path, target, features, decimal, options)
        return columns.table(remarks)
