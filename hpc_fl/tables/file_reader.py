"""Reads a site's tables in one of three ways: as numbers, by a declaration, or for a fitted preprocessing.

To screen a table is to find each row's person, and the columns that only identify people or count rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from hpc_fl.data.arrays import from_arrays
from hpc_fl.data.local import FirstReading, LocalData, check_columns
from hpc_fl.data.provenance import Provenance, of_inferred_classes
from hpc_fl.data.source import Array, ArraySource, Dataset, label_refusal
from hpc_fl.errors import DataError
from hpc_fl.tables.array_files import read_npz
from hpc_fl.tables.checks.identifier_names import name_hint
from hpc_fl.tables.checks.screening import Screened, Screening, without_columns
from hpc_fl.tables.checks.site_comparison import numeric_warnings
from hpc_fl.tables.preprocessing.column_rules import ColumnRules
from hpc_fl.tables.preprocessing.declared import read_declared
from hpc_fl.tables.preprocessing.plain import PlainTables, scale_warning
from hpc_fl.tables.preprocessing.prepare import RawSiteTables
from hpc_fl.tables.preprocessing.preprocessor import Preprocessor, Task, as_preprocessor
from hpc_fl.tables.readers import RawTable, Table
from hpc_fl.tables.readers.names import ALL, column_key
from hpc_fl.tables.readers.parts import TableFile, TablePart
from hpc_fl.tables.readers.raw import KnownType, RawColumn
from hpc_fl.tables.site_files import SiteFiles

_LARGE_RMS: Final = 10.0
"""The root mean square of a feature above which it counts as far from 0."""
_FIRST_COLUMNS: Final = 3
_PROBED_COLUMNS: Final = 8
"""Of the columns that are not features, this many are examined for repeated people: those that are named
like identifiers, and those among the file's first three."""


@dataclass(frozen=True)
class FileReader:
    """A site's files and the settings for their columns, which :func:`hpc_fl.tables.files` describes."""

    files: SiteFiles
    targets: Sequence[str]
    features: Sequence[str]
    task: Task
    decimal: str | None
    rules: ColumnRules
    least: int
    began: FirstReading | None

    def declared(self, recipe: Preprocessor) -> LocalData:
        """Read the tables by a declared preprocessing."""
        sources = {}
        screened = {}
        for path in self.files.paths:
            sources[path], ids = read_declared(path, recipe, self.decimal, self.files.subject)
            if ids is not None:
                screened[path] = Screening().screen((), (), ids)
            else:  # Rows without a target are gone, so only the warnings and the refusal apply.
                screening = Screening(categorical=[feature.name for feature in recipe.features])
                screened[path] = replace(self._screen(path, (), None, None, screening), people=None)
        data = self.files.parties(sources, screened, recipe.columns)
        notes = tuple(self.files.notes({}, screened))
        return replace(data, classes=recipe.classes, recipe=recipe, notes=notes)

    def unprepared(self) -> RawSiteTables:
        """Read the tables into typed columns, for a preprocessing that all sites fit together."""
        files = self.files
        recipe = None if self.began is None else as_preprocessor(self.began.recipe)
        tables = {path: self._open(path, recipe) for path in files.paths}

        kept = {column_key(feature.name) for feature in recipe.features} if recipe else None
        screening = Screening(self.features, self.rules.categorical, kept=kept)
        screened = {
            path: self._screen(path, table.features, table.targets, table.ids, screening, table.names)
            for path, table in tables.items()
        }
        dropped = {key for path in files.party_files for key in screened[path].dropped}

        remarks = {path: [*table.remarks, *_unlabelled_remarks(table)] for path, table in tables.items()}
        names = files.party_names
        return RawSiteTables(
            files.name,
            {names[path]: without_columns(tables[path], dropped) for path in files.party_files},
            [tables[path] for path in files.shared],
            self.task,
            files.share,
            self.least,
            tuple(files.notes(remarks, screened)),
            split=files.split,
            rules=self.rules,
            people={
                names[path]: codes
                for path in files.party_files
                if (codes := screened[path].people) is not None
            },
            shared_people=[screened[path].people for path in files.shared],
            subject=files.subject,
            repeated_identifier=files.repeated_identifier(screened),
        )

    def numbers(self, classes: int | None) -> tuple[LocalData, bool]:
        """Read tables that hold only numbers, without preprocessing.

        Returns:
            The data, and whether a preprocessing would exclude a confirmed identifier or row counter.
        """
        files = self.files
        tables = {path: self._read_numeric(path) for path in files.paths}
        check_columns({str(path): table.columns for path, table in tables.items()})
        datasets = {path: self._as_dataset(path, table, classes) for path, table in tables.items()}
        screened = {path: self._screen_numbers(path, table) for path, table in tables.items()}
        columns = tables[files.party_files[0]].columns
        data = files.parties({path: dataset.train for path, dataset in datasets.items()}, screened, columns)

        steps = [
            data.provenance,
            *(_inference_provenance(tables[path], self.decimal) for path in files.party_files),
        ]
        labels: list[int] = []
        if classes is None and (classes := max(dataset.classes or 0 for dataset in datasets.values())):
            in_test_set = max((datasets[path].classes or 0 for path in files.shared), default=0)
            steps.append(of_inferred_classes(classes, in_test_set, "set data.classes"))
            labels = np.unique(np.concatenate([table.y for table in tables.values()])).astype(int).tolist()

        arrays = {files.party_names[path]: (tables[path].x, tables[path].y) for path in files.party_files}
        large = _far_from_zero(columns, [table.x for table in tables.values()])
        notes = (
            *files.notes({path: table.remarks for path, table in tables.items()}, screened),
            *([scale_warning(large)] if large else ()),
            *(numeric_warnings(columns, arrays, self.targets[0]) if columns else ()),
        )
        data = replace(data, classes=classes or None, notes=notes, provenance=Provenance.combined(steps))
        if columns:
            if files.split != "stratified":  # Under differential privacy, no training row may refuse a run.
                large = _far_from_zero(columns, _test_inputs(data))
            data = replace(data, plain=PlainTables(self._read_for, self.targets[0], labels, large))
        return data, any(screened[path].avoidable for path in files.party_files)

    def _read_for(self, recipe: Preprocessor) -> RawSiteTables:
        return replace(self, began=FirstReading(recipe)).unprepared()

    def _open(self, path: TableFile, recipe: Preprocessor | None) -> RawTable:
        """Read a table, with the types of columns that a stored preprocessing expects."""
        subject = self.files.subject
        legacy = self.files.legacy
        known = None
        if recipe is not None and recipe.plain:
            known = dict.fromkeys([*recipe.columns, *self.targets], KnownType("number"))
        table = self.rules.open(
            path, self.targets, self.features, self.decimal, known, id_column=subject, legacy=legacy
        )
        table = table.with_numbers(table.target_names) if self.task == "regression" else table
        return recipe.as_fitted(table) if recipe else table

    def _read_numeric(self, path: TableFile) -> Table:
        subject = self.files.subject
        legacy = self.files.legacy
        if isinstance(path, TablePart) or path.suffix.lower() != ".npz":
            return self.rules.read_numeric(
                path, self.targets[0], self.features, self.decimal, id_column=subject, legacy=legacy
            )
        self.rules.require_none(path)
        return read_npz(path, self.targets[0], self.features, subject)

    def _as_dataset(self, path: TableFile, table: Table, classes: int | None) -> Dataset:
        """Return a table's samples as both parts of a data set, which validates them."""
        x, y = table.x, table.y
        if not len(x):
            raise DataError(f"{path} has no rows")
        if self.task == "classification" and len(fractional := y[y != np.floor(y)]):
            raise DataError(
                f"{path}: {self.targets[0]!r} holds {fractional[0]:g}: number classes 0, 1, 2, ..., or set "
                "data.task=regression"
            )
        floats = np.float64 if x.dtype == np.float64 else np.float32
        y = y.astype(np.int64 if self.task == "classification" else floats)
        try:
            dataset = from_arrays(path.stem, x, y, x, y, classes=classes)
        except DataError as error:
            raise DataError(f"{path}: {error}") from error
        if (refusal := label_refusal(dataset.train)) is not None:
            raise DataError(f"{path}: {refusal}")
        if table.unrounded is None:
            return dataset
        # A source rounds its samples as it serves them, except for a float64 model.
        return replace(dataset, train=ArraySource(table.unrounded, y if y.dtype == np.int64 else table.y))

    def _screen_numbers(self, path: TableFile, table: Table) -> Screened:
        screening = Screening(self.features, drops=False)
        if not table.columns:  # Arrays have no columns to examine.
            return Screened() if table.ids is None else screening.screen((), (), table.ids)
        if self.began is not None:
            screening = replace(screening, kept={*map(column_key, table.columns)})
        columns = [
            RawColumn(name, "number", values) for name, values in zip(table.columns, table.x.T, strict=True)
        ]
        target = RawColumn(self.targets[0], "number", table.y)
        return self._screen(path, columns, [target], table.ids, screening)

    def _screen(
        self,
        path: TableFile,
        columns: Sequence[RawColumn],
        targets: Sequence[RawColumn] | None,
        ids: RawColumn | None,
        screening: Screening,
        names: Sequence[str] = (),
    ) -> Screened:
        """Screen a table. Without a subject, also examine likely identifiers among its other columns.

        ``targets`` is None if the caller has no raw columns. ``ids`` is the subject's column, and ``names``
        are the names of all columns of the file, which are read if they are not given.
        """
        screening = replace(screening, exclude=self.rules.exclude)
        may_have_unused = targets is None or self.rules.exclude or tuple(self.features) not in ((), ALL)
        if ids is not None or not may_have_unused:
            return screening.screen(columns, targets or (), ids)

        # The file is read again as text, without the rules that exclude columns or blank their cells.
        plain = replace(self.rules, exclude=(), missing=(), categorical=(), positive=())
        legacy = self.files.legacy

        def read(features: Sequence[str]) -> RawTable:
            as_text = dict.fromkeys([*features, *self.targets], KnownType("text"))
            return plain.open(path, self.targets, features, self.decimal or ".", as_text, legacy=legacy)

        used = [*(column.name for column in columns), *self.targets]
        all_names = names or read(self.targets[:1]).names
        probed = _likely_identifiers(all_names, used)
        if not probed:
            return screening.screen(columns, targets or (), None)
        table = read(probed)
        return screening.screen(columns, targets or table.targets, None, [*map(_as_numbers, table.features)])


def _likely_identifiers(names: Sequence[str], used: Sequence[str]) -> list[str]:
    """Return the unused columns that are worth examining, if they have a name of their own."""
    counts = Counter(map(column_key, [*names, *used]))
    likely = []
    for index, name in enumerate(names):
        if not name or counts[column_key(name)] != 1:
            continue
        hint = name_hint(name)
        if hint in ("person", "id") or (not hint and index < _FIRST_COLUMNS):
            likely.append(name)
    return sorted(likely, key=lambda name: name_hint(name) != "person")[:_PROBED_COLUMNS]


def _as_numbers(column: RawColumn) -> RawColumn:
    """Return a text column as numbers, if that is all that it holds."""
    try:
        # A missing cell has the index -1, which selects the final NaN.
        numbers = np.array([*map(float, column.words), np.nan])
    except ValueError:
        return column
    return RawColumn(column.name, "number", numbers[column.values.astype(np.int64)])


def _inference_provenance(table: Table, decimal: str | None) -> Provenance:
    """Return the ways in which some of a table's cells decided how its other cells were read."""
    steps = []
    if table.guessed_features:
        steps.append("the cells decide whether a column is a feature or an id (name the data.features)")
    if table.decimals - {decimal or "."}:
        steps.append("the decimal mark is inferred from the cells (set data.decimal, and use no other mark)")
    return Provenance(within_party=tuple(steps))


def _unlabelled_remarks(table: RawTable) -> Iterator[str]:
    if unlabelled_rows := int(table.unlabelled.sum()):
        names = ", ".join(repr(target.name) for target in table.targets)
        yield f"{names}: {unlabelled_rows} rows without a value are left out"


def _test_inputs(data: LocalData) -> Iterator[Array]:
    for source in (data.test, *(party.held_out for party in data.parties.values())):
        if source is not None:
            yield source.rows(np.arange(len(source)))[0]


def _far_from_zero(columns: Sequence[str], inputs: Iterable[Array]) -> list[str]:
    """Return the quoted names of the features so large that usual learning rates fail."""
    large = dict.fromkeys(
        repr(name)
        for x in inputs
        if columns
        for name, squares in zip(columns, np.einsum("ij,ij->j", x, x), strict=True)
        if squares > _LARGE_RMS**2 * len(x)
    )
    return [*large]
