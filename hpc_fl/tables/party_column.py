"""Divides one table into parties by the values of a column (``data.party``)."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from hpc_fl.errors import DataError, few
from hpc_fl.tables.readers.formats import open_columns
from hpc_fl.tables.readers.limits import reporting_memory
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.options import ReadOptions
from hpc_fl.tables.readers.parts import ReadWhole, TableFile, TablePart
from hpc_fl.tables.readers.table import Columns


@dataclass(frozen=True)
class PartyColumn:
    """The column whose values are the parties.

    Attributes:
        name: The column's name.
        target: A target column, by which a file's header is found.
        options: The user's declarations about the tables.
    """

    name: str
    target: str
    options: ReadOptions

    def is_in(self, path: Path) -> bool:
        """Return whether a file has the column. Arrays have no columns."""
        return path.suffix.lower() != ".npz" and self._is_among(self._read_target(path).names)

    def parts(self, paths: Sequence[Path]) -> list[TablePart]:
        """Return a part for each value in the only file, in the order of files that are named after them.

        Raises:
            DataError: If there are several files, the file lacks the column, or a row has no value in it.
        """
        if len(paths) > 1:
            raise DataError(
                f"data.party: it divides one table, but data.train matches {len(paths)} files. Join them, or "
                "remove data.party to make each file a party"
            )
        [path] = paths
        if path.suffix.lower() == ".npz":
            raise DataError(f"data.party: {path} has no named columns. Use data=npz with the array groups")
        if not self._is_among(names := self._read_target(path).names):
            raise DataError(f"data.party: {path} has no column {self.name!r}; it has {few(names)}")

        columns = self._read_target(path, id_column=self.name)
        values = columns.ids
        assert values is not None
        if len(empty := np.flatnonzero(values.gaps)):
            where, _ = columns.place(int(empty[0]), columns.chosen[-1])
            raise DataError(
                f"data.party: {path} has no {self.name!r} in {len(empty):,} rows, first in {where}. NA, "
                "N/A and NULL count as missing too. Name those rows' party otherwise, or remove the rows"
            )
        codes = values.values.astype(np.int64)
        rows_by_code = np.split(np.argsort(codes, kind="stable"), np.cumsum(np.bincount(codes))[:-1])
        read_whole = self._reader(path)
        parts = [
            TablePart(path, party, rows, read_whole)
            for party, rows in zip(values.words, rows_by_code, strict=False)
            if len(rows)
        ]
        return sorted(parts, key=lambda part: part.party + path.suffix)

    def removed_from(self, path: Path) -> TableFile:
        """Return a test table without the column, which it need not have."""
        if not self.is_in(path):
            return path
        return TablePart(path, "", np.arange(len(self._read_target(path).content)), self._reader(path))

    def _is_among(self, names: Sequence[str]) -> bool:
        return column_key(self.name) in map(column_key, names)

    def _read_target(self, path: Path, id_column: str | None = None) -> Columns:
        options = replace(self.options, id_column=id_column)
        as_text = [column_key(self.target)]
        with reporting_memory(path):
            columns, _ = open_columns(path, self.target, [self.target], ".", options, as_text=as_text)
        return columns

    def _reader(self, path: Path) -> ReadWhole:
        """Return a function that reads the file without the column, once for all its parts."""
        results: dict[str, tuple[Columns, Sequence[str]]] = {}

        def read_whole(
            target: str,
            features: tuple[str, ...],
            decimal: str | None,
            options: ReadOptions,
            as_text: frozenset[str],
        ) -> tuple[Columns, Sequence[str]]:
            request = repr((target, features, decimal, options, sorted(as_text)))  # Options have no hash.
            if request not in results:
                options = replace(options, exclude=(*options.exclude, self.name))
                columns, remarks = open_columns(path, target, features, decimal, options, as_text=as_text)
                # Without its name, the column is not examined for whether it identifies people.
                names = ["" if self._is_among([name]) else name for name in columns.names]
                results[request] = replace(columns, names=names), remarks
            return results[request]

        return read_whole
