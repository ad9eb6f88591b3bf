"""The user's own files as a data set, with a party's data in each file."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Final, Literal

from hpc_fl.data.local import FirstReading, LocalData
from hpc_fl.data.paths import matching_files
from hpc_fl.data.splits.split import SplitRule
from hpc_fl.errors import DataError
from hpc_fl.tables.array_files import npz, unlabelled
from hpc_fl.tables.file_reader import FileReader
from hpc_fl.tables.party_column import PartyColumn
from hpc_fl.tables.preprocessing.column_rules import ColumnRules, Values
from hpc_fl.tables.preprocessing.declared import Categories, Ranges, declared_preprocessor
from hpc_fl.tables.preprocessing.prepare import RawSiteTables
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.parts import TableFile, TablePart
from hpc_fl.tables.site_files import SiteFiles
from hpc_fl.tables.vertical_table import VerticalTable

__all__ = ["files", "matching_files", "npz", "unlabelled"]

_HOLDOUT: Final = 0.2
_SCALED_FOR_IDENTIFIER: Final = (
    "warning: excluding an identifier or a row counter switches on data.prepare=auto, which standardises the "
    "other columns. To give your own model their numbers as they are, name the column in data.exclude"
)
_ONLINE_NEEDS_NUMBERS: Final = (
    "data.online excludes a fitted preprocessing (data.prepare=auto), so either the table holds only "
    "numbers, or data.ranges and data.categories declare its columns"
)
_ONLINE_IS_UNSCALED: Final = (
    "warning: data.prepare=auto has no effect with data.online, and the numbers are used as they are. To "
    "scale them, declare data.ranges"
)


def files(
    train: str | None,
    *,
    test: str | None = None,
    target: str | Sequence[str] = "y",
    features: Sequence[str] = (),
    task: Literal["classification", "regression"] = "classification",
    holdout: float | None = None,
    site: str | None = None,
    party: str | None = None,
    decimal: Literal[".", ","] | None = None,
    grows: bool = False,
    prepare: Literal["auto", "none"] | None = "none",
    least: int = 5,
    id: str | None = None,
    classes: int | None = None,
    ranges: Ranges | None = None,
    categories: Categories | None = None,
    split: SplitRule = "stratified",
    subject: str | None = None,
    exclude: Sequence[str] = (),
    missing: Values | Mapping[str, Values] = (),
    categorical: Sequence[str] = (),
    positive: Values = (),
    columns: Sequence[str] = (),
    encoding: str | None = None,
    began: FirstReading | None = None,
    splits_again: bool = False,
    hides_parties: bool = False,
) -> LocalData:
    """Make a party of each file that matches ``train``, named after the file.

    Args:
        train: A glob pattern. None brings no party.
        test: A pattern of files with test samples that all parties share.
        target: The target column, or several.
        features: The feature columns. By default all but the targets.
        task: Whether the targets are classes or numbers.
        holdout: The share of each file that its party holds out. By default a fifth, or none with ``test``.
        site: The party's name. With several files, a prefix of their names.
        party: The column whose values are the parties, as if each value had a file of its own. It is never a
            feature, and ``train`` must match one table.
        decimal: The decimal mark. By default the cells decide.
        grows: Rows may be added later, and no row may then move between training and test samples.
        prepare: "auto" has all sites fit a preprocessing for text, dates and missing values together (see
            :mod:`hpc_fl.tables.preprocessing.prepare`). None does so only where a table holds more than
            numbers, has a column that is named like the identifier that it seems to be, or there are several
            targets. For a built-in model, a run then scales other tables, and numbers their class codes.
            "none" uses the numbers as they are.
        least: The number of a site's people who must have a category before other sites learn of it.
        id: The column by which sites with different columns match their rows (see
            :class:`hpc_fl.tables.vertical_table.VerticalTable`).
        classes: The number of classes of a table of numbers. By default the largest label plus one.
        ranges: Public ranges of numbers and dates. With ``ranges`` or ``categories``, the declaration
            replaces the fitted preprocessing (see :mod:`hpc_fl.tables.preprocessing.declared`).
        categories: Public categories of categorical columns, and the target's classes.
        split: What decides whether a row is held out (see :data:`hpc_fl.data.splits.split.SplitRule`).
        subject: The column that identifies a person. It is never a feature, all rows of a person are on one
            side of the split, and rows in which it is empty are not used.
        exclude: Columns that are not features.
        missing: Codes of a missing value, for all columns or by column.
        categorical: Columns whose numbers are category codes.
        positive: The target's values that are the positive outcome.
        columns: The column names of files without a header.
        encoding: The encoding of the text files that are not UTF-8, such as "cp1252" or "utf-16".
        began: For a resumed run, how it read the files at first.
        splits_again: Whether the run also holds out some of each party's training rows.
        hides_parties: Number the values of ``party``, so that no note names them.

    Returns:
        The parties' samples, with notes on what was assumed to read them.

    Raises:
        DataError: If a file cannot be used, or the arguments contradict each other.

    Example:
        ```python
        data = files("visits/*.csv", target="died", subject="patient", prepare="auto")
        ```
    """
    targets = [target] if isinstance(target, str) else [*target]
    if party is not None:
        if column_key(party) in map(column_key, [*targets, *features]):
            raise DataError(
                f"data.party: {party!r} names the parties. Remove it from data.target and data.features"
            )
        exclude = [name for name in exclude if column_key(name) != column_key(party)]
    rules = ColumnRules.of(
        exclude=exclude, missing=missing, categorical=categorical, positive=positive, columns=columns
    )
    rules = replace(
        rules,
        encoding=encoding,
        blank_merged_cells=began is not None and began.blank_merged_cells,
        mixed_encodings=began is not None and began.mixed_encodings,
    )
    features = _without_subject(features, targets, subject)

    recipe = None
    if ranges or categories:
        if id is not None or classes is not None:
            raise DataError(
                "data.ranges, data.categories: they cannot be combined with data.id or data.classes"
            )
        recipe = declared_preprocessor(
            ranges or {}, categories or {}, targets, features, task, rules, subject
        )
    if train is None:
        return LocalData(site or "files", recipe=recipe)

    train_paths, test_paths = matching_files(train, test)
    default_share = 0.0 if test_paths else _HOLDOUT
    share = default_share if holdout is None else holdout
    legacy = began is not None and began.legacy
    party_files: Sequence[TableFile] = train_paths
    shared: Sequence[TableFile] = test_paths
    private_names: tuple[str, ...] = ()
    if party is not None:
        column = PartyColumn(party, targets[0], rules.options())
        party_files = parts = column.parts(train_paths)
        if hides_parties:
            private_names = tuple(part.party if site is None else f"{site}/{part.party}" for part in parts)
            party_files = [replace(part, party=f"party {number}") for number, part in enumerate(parts)]
        shared = [column.removed_from(path) for path in test_paths]
    site_files = SiteFiles(party_files, shared, site, share, split, grows, subject, legacy, splits_again)
    reader = FileReader(site_files, targets, features, task, decimal, rules, least, began)
    if recipe is not None:
        return replace(reader.declared(recipe), files=len(party_files), private_names=private_names)
    _check_combination(reader, prepare, id, classes)
    data = _as_numbers_or_unprepared(reader, prepare, classes) if id is None else _aligned_by(id, reader)
    return replace(data, files=len(party_files), private_names=private_names)


def _without_subject(features: Sequence[str], targets: Sequence[str], subject: str | None) -> Sequence[str]:
    """Return the features without the subject, which must be neither a target nor the only feature."""
    if subject is None:
        return features
    others = [name for name in features if column_key(name) != column_key(subject)]
    if column_key(subject) in map(column_key, targets) or (features and not others):
        raise DataError(
            f"data.subject: {subject!r} identifies people, so it cannot be the target or the only feature"
        )
    return others


def _check_combination(reader: FileReader, prepare: str | None, id_: str | None, classes: int | None) -> None:
    several_targets = len(reader.targets) > 1
    if several_targets and (id_ is not None or reader.files.grows or prepare == "none"):
        raise DataError(
            "data.target: several targets need data.prepare=auto, and exclude data.id and data.online"
        )
    if classes is not None and (id_ is not None or prepare == "auto" or several_targets):
        raise DataError("data.classes is for tables of numbers: list the target's classes in data.categories")
    if id_ is None:
        reader.rules.require_preprocessing_allowed(prepare, classes, reader.files.grows)
    elif len(reader.files.party_files) > 1 or reader.files.shared:
        raise DataError("data.id: expected one file as data.train, and none as data.test")


def _aligned_by(id_: str, reader: FileReader) -> LocalData:
    """Return a site's table for a vertical run, which is read when the sites align their rows."""
    [(path, name)] = reader.files.party_names.items()
    if isinstance(path, TablePart):
        raise DataError("data.party: with data.id, each site has one table. Remove data.party")

    @cache
    def read() -> VerticalTable:
        return VerticalTable.read(
            name,
            path,
            id_,
            reader.targets[0],
            reader.features,
            reader.decimal,
            task=reader.task,
            share=reader.files.share,
            least=reader.least,
            rules=reader.rules,
            subject=reader.files.subject,
            legacy=reader.files.legacy,
        )

    return LocalData(name, unprepared=read, waits=True)


def _as_numbers_or_unprepared(reader: FileReader, prepare: str | None, classes: int | None) -> LocalData:
    """Return the tables' numbers as they are, or else data that wait for a fitted preprocessing."""
    fitted_before = reader.began is not None and reader.began.recipe is not None

    @cache
    def unprepared() -> RawSiteTables:
        if classes is not None and not fitted_before:
            raise DataError("data.classes is for tables of numbers, and another site's table holds more")
        return reader.unprepared()

    # ``waiting`` is data without parties, whose tables are read once the sites fit their preprocessing.
    site_files = reader.files
    waiting = LocalData(site_files.name, unprepared=unprepared, waits=True)
    required = prepare == "auto" or reader.rules.needs_preprocessing or fitted_before
    if (required and not site_files.grows) or len(reader.targets) > 1:
        return waiting

    # Try the tables as plain numbers. If they hold more, fall back on a preprocessing where that is allowed.
    has_arrays = any(path.suffix.lower() == ".npz" for path in site_files.paths)
    could_preprocess = prepare != "none" and classes is None and not has_arrays
    can_wait = could_preprocess and not site_files.grows
    try:
        data, has_identifiers = reader.numbers(classes)
    except DataError as error:
        if site_files.grows and could_preprocess:
            unprepared()  # Raises the errors that a preprocessing would not remove.
            raise DataError(f"{error}. {_ONLINE_NEEDS_NUMBERS}") from error
        if not can_wait:
            raise
        return waiting

    # Other splits are those of differential privacy, whose epsilon a fitted preprocessing would void.
    if has_identifiers and can_wait and site_files.split == "stratified":
        tables = unprepared()
        noted = replace(tables, notes=(*tables.notes, _SCALED_FOR_IDENTIFIER))
        return replace(waiting, unprepared=lambda: noted)
    if prepare == "auto":
        data = replace(data, notes=(*data.notes, _ONLINE_IS_UNSCALED))
    # Another site may need a preprocessing, for which this site must then read its tables again.
    return replace(data, plain=None) if prepare == "none" else replace(data, unprepared=unprepared)
