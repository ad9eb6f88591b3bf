"""The user's own files: one .npz file as a data set, or several tables with a party's data in each.

A table reader takes the path, the target's name, the features' names (empty for all other columns) and the
decimal mark (None to infer it). It raises DataError, naming the file, for a missing or non-finite value.
"""

import glob
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from socket import gethostname
from typing import Final, Literal
from zipfile import ZIP_STORED, BadZipFile, ZipFile, ZipInfo
from zlib import error as ZlibError  # noqa: N812 - it is an exception

import numpy as np

from hpc_fl.data.arrays import from_arrays
from hpc_fl.data.declared import Categories, Ranges, declared_preprocessor, read_declared
from hpc_fl.data.local import LocalData, LocalParty, check_columns
from hpc_fl.data.prepare import RawSiteTables
from hpc_fl.data.provenance import AS_GIVEN, Provenance, of_inferred_classes
from hpc_fl.data.source import Array, ArraySource, ConcatSource, Dataset, Source
from hpc_fl.data.split import PROVENANCE, SplitRule, split_rows
from hpc_fl.data.tables import RawTable, Table, read_delimited, read_parquet
from hpc_fl.data.tables.names import ALL
from hpc_fl.data.tables.typed import TEXT, open_targets
from hpc_fl.data.vertical_table import VerticalTable
from hpc_fl.errors import DataError, few

_HOLDOUT: Final = 0.2
_LARGE_RMS: Final = 10.0
"""The root mean square of a feature above which a warning recommends scaling."""
_NEEDED: Final = ("x", "y", "x_test", "y_test")
_NPZ: Final = "write it with np.savez(path, x=, y=, x_test=, y_test=)"
_HEADERS: Final = {
    (1, 0): np.lib.format.read_array_header_1_0,
    (2, 0): np.lib.format.read_array_header_2_0,
}


def files(
    train: str | None,
    *,
    test: str | None = None,
    target: str | Sequence[str] = "y",
    features: Sequence[str] = (),
    task: Literal["classification", "regression"] = "classification",
    holdout: float | None = None,
    site: str | None = None,
    decimal: Literal[".", ","] | None = None,
    grows: bool = False,
    prepare: Literal["auto", "none"] | None = "none",
    least: int = 5,
    id: str | None = None,
    classes: int | None = None,
    ranges: Ranges | None = None,
    categories: Categories | None = None,
    split: SplitRule = "stratified",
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
        decimal: The decimal mark. By default the cells decide.
        grows: Rows may be added later, and no row may then move between training and test samples.
        prepare: "auto" has all sites fit a preprocessing for text, dates and missing values together (see
            :mod:`hpc_fl.data.prepare`). None does so only where a table holds more than numbers, or there
            are several targets. "none" uses the numbers as they are.
        least: The number of a site's rows that must have a category before other sites learn of it.
        id: The column by which sites with different columns match their rows (see
            :class:`hpc_fl.data.vertical_table.VerticalTable`).
        classes: The number of classes of a table of numbers. By default the largest label plus one.
        ranges: Public ranges of numbers and dates. With ``ranges`` or ``categories``, the declaration
            replaces the fitted preprocessing (see :mod:`hpc_fl.data.declared`).
        categories: Public categories of categorical columns, and the target's classes.
        split: What decides whether a row is held out (see :data:`hpc_fl.data.split.SplitRule`).

    Returns:
        The parties' samples, with notes on what was assumed to read them.

    Raises:
        DataError: If a file cannot be used, or the arguments contradict each other.
    """
    targets = [target] if isinstance(target, str) else [*target]
    recipe = None
    if ranges or categories:
        if id is not None or classes is not None:
            raise DataError(
                "data.ranges, data.categories: they cannot be combined with data.id or data.classes"
            )
        recipe = declared_preprocessor(ranges or {}, categories or {}, targets, features, task)
    if train is None:
        return LocalData(site or "files", recipe=recipe)
    own, shared = matching_files(train, test)
    share = (0.0 if shared else _HOLDOUT) if holdout is None else holdout
    chosen = _Files(own, shared, site, share, split, grows)
    if recipe is not None:
        sources = {path: read_declared(path, recipe, decimal) for path in chosen.paths}
        return replace(chosen.parties(sources, recipe.columns), classes=recipe.classes, recipe=recipe)
    if len(targets) > 1 and (id is not None or grows or prepare == "none"):
        raise DataError(
            "data.target: several targets need data.prepare=auto, and exclude data.id and data.online"
        )
    target = targets[0]
    if classes is not None and (id is not None or prepare == "auto" or len(targets) > 1):
        raise DataError("data.classes is for tables of numbers: list the target's classes in data.categories")
    if id is not None:
        if len(own) > 1 or shared:
            raise DataError("data.id: expected one file as data.train, and none as data.test")
        name = _party_name(own[0], own, site)
        read = partial(
            VerticalTable.read, name, own[0], id, target, features, decimal, task=task, least=least
        )
        return LocalData(name, unprepared=lambda: read(share=share), waits=True)

    def unprepared() -> RawSiteTables:
        if classes is not None:
            raise DataError("data.classes is for tables of numbers, and another site's table holds more")
        tables = {path: open_targets(path, targets, features, decimal) for path in chosen.paths}
        notes = _group_remarks(
            {path: [*table.remarks, *_unlabelled_remarks(table)] for path, table in tables.items()}, site
        )
        parties = {_party_name(path, own, site): tables[path] for path in own}
        for_all = [tables[path] for path in shared]
        return RawSiteTables(site or "files", parties, for_all, task, share, least, tuple(notes), split=split)

    waiting = LocalData(site or "files", unprepared=unprepared, waits=True)
    if (prepare == "auto" and not grows) or len(targets) > 1:
        return waiting
    try:
        found = _as_numbers(chosen, target, features, task, decimal, classes)
    except DataError:
        if prepare == "none" or grows or classes is not None or any(path.suffix == ".npz" for path in own):
            raise
        return waiting
    return found if prepare == "none" else replace(found, unprepared=unprepared)


@dataclass(frozen=True)
class _Files:
    """A site's files, one for each party and those of the shared test set, and how parties split theirs."""

    own: Sequence[Path]
    shared: Sequence[Path]
    site: str | None
    share: float
    split: SplitRule
    grows: bool

    @property
    def paths(self) -> list[Path]:
        return [*self.own, *self.shared]

    def parties(self, sources: Mapping[Path, Source], columns: tuple[str, ...]) -> LocalData:
        """Split each party's samples, and join the shared test samples."""
        parties = {
            _party_name(path, self.own, self.site): LocalParty(*self._split(sources[path]), columns)
            for path in self.own
        }
        test = ConcatSource([sources[path] for path in self.shared]) if self.shared else None
        has_labels = sources[self.own[0]].labels is not None
        by_position = self.split == "stratified" and not has_labels and not self.grows
        provenance = PROVENANCE[self.split] if self.share and not by_position else AS_GIVEN
        return LocalData(self.site or "files", parties, test=test, provenance=provenance)

    def _split(self, source: Source) -> tuple[Source, Source | None]:
        train, held_out = split_rows(source, self.share, self.split, grows=self.grows)
        if not len(held_out):
            return source, None
        return ArraySource(*source.rows(train)), ArraySource(*source.rows(held_out))


def _as_numbers(
    chosen: _Files, target: str, features: Sequence[str], task: str, decimal: str | None, classes: int | None
) -> LocalData:
    """Read tables that hold only numbers, without preprocessing."""
    read = {path: _read_numeric(path, target, features, task, decimal, classes) for path in chosen.paths}
    tables = {path: table for path, (_, table) in read.items()}
    check_columns({str(path): table.columns for path, table in tables.items()})
    sources = {path: dataset.train for path, (dataset, _) in read.items()}
    data = chosen.parties(sources, tables[chosen.own[0]].columns)
    steps = [data.provenance, *(_inference_provenance(tables[path], decimal) for path in chosen.own)]
    if classes is None and (classes := max(dataset.classes or 0 for dataset, _ in read.values())):
        in_test_set = max((read[path][0].classes or 0 for path in chosen.shared), default=0)
        steps.append(of_inferred_classes(classes, in_test_set, "set data.classes"))
    notes = _notes(tables, chosen.site)
    return replace(data, classes=classes or None, notes=notes, provenance=Provenance.combined(steps))


def _inference_provenance(table: Table, decimal: str | None) -> Provenance:
    """Return the ways in which some of a table's cells decided how its other cells were read."""
    steps = []
    if table.guessed_features:
        steps.append("the cells decide whether a column is a feature or an id (name the data.features)")
    if table.decimals - {decimal or "."}:
        steps.append("the decimal mark is inferred from the cells (set data.decimal, and use no other mark)")
    return Provenance(within_party=tuple(steps))


def _notes(read: Mapping[Path, Table], site: str | None) -> tuple[str, ...]:
    return (
        *_group_remarks({path: table.remarks for path, table in read.items()}, site),
        *_scale_warnings(read.values()),
    )


def _group_remarks(remarks: Mapping[Path, Sequence[str]], site: str | None) -> list[str]:
    """Return the remarks on how files were read, with one line for all files that have the same remarks."""
    files: dict[str, list[str]] = {}
    for path, lines in remarks.items():
        if lines:
            files.setdefault("; ".join(lines), []).append(path.name)
    prefix = f"{site}: " if site else ""
    return [f"{prefix}{few(names, 4)}: {lines}" for lines, names in files.items()]


def _unlabelled_remarks(table: RawTable) -> Iterator[str]:
    if without := int(table.unlabelled.sum()):
        names = ", ".join(repr(one.name) for one in table.targets)
        yield f"{names}: {without} rows without a value are left out"


def _scale_warnings(tables: Iterable[Table]) -> Iterator[str]:
    """Yield a warning about features so large that usual learning rates fail."""
    large = dict.fromkeys(
        repr(name)
        for table in tables
        if table.columns
        for name, squares in zip(table.columns, np.einsum("ij,ij->j", table.x, table.x), strict=True)
        if squares > _LARGE_RMS**2 * len(table.x)
    )
    if large:
        yield (
            f"warning: {few([*large], 4)}: values far from 0, with which training may fail: "
            "data.prepare=auto scales each column alike at every site"
        )


def matching_files(train: str, test: str | None) -> tuple[list[Path], list[Path]]:
    """Return the files that match each pattern. Raise DataError if none does, or a file matches both."""
    own, shared = _glob("train", train), [] if test is None else _glob("test", test)
    if both := set(own) & set(shared):
        raise DataError(f"{min(both)} matches data.train and data.test: test on samples of their own")
    return own, shared


def _glob(key: str, pattern: str) -> list[Path]:
    names = sorted(glob.glob(pattern, recursive=True))  # noqa: PTH207 - absolute, too
    # Skip the lock files that office programs create next to an open document.
    paths = [
        path for path in map(Path, names) if not (path.is_dir() or path.name.startswith(("~$", ".~lock")))
    ]
    if not paths:
        raise DataError(f"data.{key}: no file on {gethostname()} matches {str(Path(pattern).absolute())!r}")
    return paths


def _party_name(path: Path, paths: Sequence[Path], site: str | None) -> str:
    """Return a party's name: the file's stem, or its whole path if two files share a stem."""
    if site is not None and len(paths) == 1:
        return site
    own = path.stem if [other.stem for other in paths].count(path.stem) == 1 else str(path)
    return own if site is None else f"{site}/{own}"


def _read_numeric(
    path: Path, target: str, features: Sequence[str], task: str, decimal: str | None, classes: int | None
) -> tuple[Dataset, Table]:
    """Return the file's samples, as both parts of a data set, and the table that they come from."""
    if (reader := _READERS.get(path.suffix.lower())) is None:
        raise DataError(f"{path}: expected a name that ends with {', '.join(_READERS)}")
    table = reader(path, target, features, decimal)
    x, y = table.x, table.y
    if not len(x):
        raise DataError(f"{path} has no rows")
    if task == "classification" and len(odd := y[y != np.floor(y)]):
        raise DataError(
            f"{path}: {target!r} holds {odd[0]:g}: number classes 0, 1, 2, ..., or set data.task=regression"
        )
    y = y.astype(np.int64 if task == "classification" else np.float32)
    try:
        return from_arrays(path.stem, x, y, x, y, classes=classes), table
    except DataError as error:
        raise DataError(f"{path}: {error}") from error


def _read_npz(path: Path, target: str, features: Sequence[str], _: str | None) -> Table:
    """Read the array x, of any shape, and the array that ``target`` names."""
    if features and tuple(features) != ALL:
        raise DataError(f"{path}: data.features chooses columns of a table, and an array x has no names")
    arrays = _read_arrays(path, ("x", target), f"write it with np.savez(path, x=, {target}=)")
    return Table((), arrays["x"], arrays[target])


_READERS: Final[dict[str, Callable[[Path, str, Sequence[str], str | None], Table]]] = {
    **dict.fromkeys(TEXT, read_delimited),
    ".parquet": read_parquet,
    ".npz": _read_npz,
}


def npz(path: str | Path, *, classes: int | None = None) -> Dataset:
    """Load a data set from an .npz file, without ever unpickling.

    Arrays written by ``np.savez`` are memory-mapped, so the ranks of a host share them and read only the rows
    that they need. Arrays written by ``np.savez_compressed`` are loaded into memory.

    Args:
        path: A file with the arrays x, y, x_test and y_test, and optionally groups and groups_test. See
            :func:`from_arrays` for their shapes.
        classes: The number of classes. By default the largest label plus one.

    Returns:
        The data set, named after the file.

    Raises:
        DataError: If the file is missing or damaged, or its arrays are missing or inconsistent.
    """
    path = Path(path)
    found = _read_arrays(path, _NEEDED, _NPZ, optional=("groups", "groups_test"))
    x, y, x_test, y_test = (found[name] for name in _NEEDED)
    groups, of_test = found.get("groups"), found.get("groups_test")
    return from_arrays(path.stem, x, y, x_test, y_test, groups=groups, classes=classes, groups_test=of_test)


def _read_arrays(
    path: Path, needed: Sequence[str], advice: str, *, optional: Sequence[str] = ()
) -> dict[str, Array]:
    """Read the named arrays as :func:`npz` does. ``advice`` says how to write such a file."""
    if not path.is_file():
        raise DataError(f"{path.absolute()} is not there: {advice}")
    try:
        with ZipFile(path) as archive:
            members = {info.filename.removesuffix(".npy"): info for info in archive.infolist()}
            if missing := [name for name in needed if name not in members]:
                raise DataError(f"{path} has no {', '.join(missing)}: {advice}")
            wanted = [*needed, *(name for name in optional if name in members)]
            return {name: _load_member(path, archive, members[name]) for name in wanted}
    except (BadZipFile, ZlibError, EOFError, ValueError, struct.error) as error:
        raise DataError(f"{path} cannot be read as arrays of numbers ({error}): write it again") from error


def _load_member(path: Path, archive: ZipFile, info: ZipInfo) -> Array:
    """Memory-map one member of an .npz archive if possible, or else read it into memory."""
    with archive.open(info) as file:
        read_header = _HEADERS.get(np.lib.format.read_magic(file))
        if info.compress_type == ZIP_STORED and read_header is not None:
            shape, fortran, dtype = read_header(file)
            if not fortran and not dtype.hasobject and 0 not in shape:
                return np.memmap(path, dtype, "r", _content_start(path, info) + file.tell(), shape)
    with archive.open(info) as file:
        content: Array = np.lib.format.read_array(file, allow_pickle=False)
        return content


def _content_start(path: Path, info: ZipInfo) -> int:
    """Return the file offset of a ZIP member's content, after its 30-byte header, name and extra field."""
    with path.open("rb") as file:
        file.seek(info.header_offset + 26)
        name_length, extra_length = struct.unpack("<HH", file.read(4))
    return int(info.header_offset + 30 + name_length + extra_length)


def unlabelled(pattern: str, shape: tuple[int, ...], dtype: np.dtype) -> Array:
    """Load and concatenate unlabelled inputs from .npy and .npz files.

    Args:
        pattern: A glob pattern. An .npz file must contain the array x.
        shape: The required shape of one sample.
        dtype: The dtype of the result.

    Returns:
        An array of shape ``(n, *shape)``.

    Raises:
        DataError: If no file matches, or a file is unreadable, has another shape or has non-finite values.
    """
    found = [Path(name) for name in sorted(glob.glob(pattern, recursive=True))]  # noqa: PTH207 - absolute, too
    if not found:
        raise DataError(f"{pattern} matches no file; expected .npy files, or .npz files with x")
    return np.concatenate([_read_x(path, shape).astype(dtype, copy=False) for path in found])


def _read_x(path: Path, shape: tuple[int, ...]) -> Array:
    try:
        read = np.load(path, allow_pickle=False)
        x: Array = read["x"] if path.suffix == ".npz" else read
    except (OSError, ValueError, KeyError, EOFError) as error:
        raise DataError(f"{path}: {error}; expected a .npy file, or an .npz file with x") from error
    if x.shape[1:] != shape or not np.isfinite(x).all():
        raise DataError(
            f"{path}: x has shape {x.shape}, expected finite numbers of shape (n, {str(shape)[1:]}"
        )
    return x
