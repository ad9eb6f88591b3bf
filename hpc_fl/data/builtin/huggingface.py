"""Columns of a Hugging Face data set as inputs, labels and parties.

In next-character data each row is a window of a text, and consecutive windows overlap. A random split would
then leak training text into the test set, so such data are tested on the end of each text instead.
"""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import numpy as np

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.filesystem import expand_home
from hpc_fl.data.builtin.cache import cached_rows, file_versions
from hpc_fl.data.builtin.images import scaled_pixels
from hpc_fl.data.builtin.leaf import ALPHABET, characters
from hpc_fl.data.builtin.windows import is_shuffled, shift
from hpc_fl.data.partition import natural
from hpc_fl.data.provenance import INFERRED_CLASSES, Provenance
from hpc_fl.data.source import Array, ArraySource, Dataset, Int64Array
from hpc_fl.data.splits.party_test import hold_out
from hpc_fl.data.splits.split import held_out_count
from hpc_fl.errors import DataError, few

_TRAIN_IS_CUT: Final = "test samples are taken out of the split train. Use a split test without data.holdout"
_HOLDOUT: Final = 0.1
_CHUNK: Final = 256
_COLUMN_CHUNK: Final = 1 << 16
_COMPARED_TOKENS: Final = 1 << 22
_SHUFFLED: Final = (
    "warning: the rows are shuffled windows of text, so the held-out windows overlap the training text, and "
    "the scores are too good. Keep the rows in the order of the text, or add a split named test."
)
_WINDOWS_OF_SERIES: Final = (
    "warning: the rows are overlapping windows of a series, so the held-out windows overlap the training "
    "windows, and the scores are too good. Add a split named test, from a later part of the series."
)
_RANDOM_WINDOWS: Final = (
    "warning: the run keeps its random test windows, which overlap the training text. Start a new run."
)


class _HasColourError(Exception):
    """A colour image has turned up while the images were being converted as grey ones."""


def huggingface(
    path: str | Path,
    *,
    input: str = "image",
    label: str = "label",
    party: str | None = None,
    subset: str | None = None,
    holdout: float | None = None,
) -> Dataset:
    """Load a Hugging Face data set whose inputs have one shape.

    The columns are decoded once into ``~/.cache/hpc_fl/huggingface``, and then memory-mapped. Use
    :func:`from_torch` for augmentation, padding or decoding on demand.

    Args:
        path: A name or folder for ``load_dataset``, a folder of ``save_to_disk``, or a Parquet file.
        input: The column of images, numbers, or texts whose label is the next character.
        label: The column of classes, as integers or text, or of floats for regression.
        party: The column that names each sample's party.
        subset: The data set's configuration, if it has several.
        holdout: The share of each party's training samples to test on. None tests on the split ``test`` or
            ``validation``, and holds out 0.1 if there is neither. Of overlapping windows of text, the end of
            each party's text is held out, after a gap.

    Returns:
        A data set with a named group for each party. Images are float32 (channels, height, width) in [0, 1].

    Raises:
        DataError: If the data cannot be loaded, or a column is missing or has unusable values.
    """
    columns = {"input": input, "label": label} | ({"party": party} if party else {})
    return _load(path, subset, columns, holdout, random_rows=False)


def _load(
    path: str | Path, subset: str | None, columns: dict[str, str], holdout: float | None, *, random_rows: bool
) -> Dataset:
    """Do as :func:`huggingface`. With ``random_rows``, windows of text are held out as other rows are."""
    splits = _open(str(path), subset, with_test=holdout is None)
    table = _joined(splits, columns)
    has_parties = "party" in columns

    def convert(metadata: dict[str, Any], *, colour: bool) -> Iterator[Array]:
        """Fill ``metadata``, whose "trained" is the number of training rows, and return the input blocks."""
        order = _arrange(table, columns, len(splits["train"]), holdout or _HOLDOUT, random_rows, metadata)
        if metadata["trained"] == len(order):
            raise DataError(f"data.holdout: no party of {path} has a sample to spare. Add a split test.")
        return _inputs(table, columns["input"], order, colour=colour)

    files = file_versions(Path(file["filename"]) for file in table.cache_files)
    key = (files, [split._fingerprint for split in splits.values()])
    local = expand_home(path)
    location = local.resolve() if local.exists() else str(path)
    origin = (location, subset, columns, holdout, random_rows)
    try:
        # Images are stored with one channel, unless the conversion meets a colour image.
        x, stored = cached_rows("huggingface", key, partial(convert, colour=False), origin)
    except _HasColourError:
        x, stored = cached_rows("huggingface", key, partial(convert, colour=True), origin)

    notes = stored["notes"].tolist()
    train_size = int(stored["trained"])
    is_split_by_row = len(splits) == 1 and not (stored["by_ends"] or random_rows)
    if is_split_by_row and _SHUFFLED not in notes and _are_windows(x[: min(train_size, _CHUNK)]):
        notes.append(_WINDOWS_OF_SERIES)
    overlap = next((note for note in notes if note in (_SHUFFLED, _WINDOWS_OF_SERIES)), "")
    if x.dtype == np.int64:
        notes.append(
            f"the integers in {columns['input']!r} are tokens; if they are features, cast them to floats"
        )

    scale = scaled_pixels if x.dtype == np.uint8 else None  # Only images are stored as uint8.
    train, test = (
        ArraySource(
            x[part], stored["y"][part], stored["groups"][part] if has_parties else None, transform=scale
        )
        for part in (slice(train_size), slice(train_size, None))
    )
    with_random_rows = partial(_load, path, subset, columns, holdout, random_rows=True)
    return Dataset(
        Path(path).name,
        train,
        test,
        int(stored["classes"]) or None,
        tuple(notes),
        provenance=Provenance(across_parties=tuple(stored["steps"].tolist())),
        group_names=tuple(map(str, stored["names"])),
        as_in_format_8=with_random_rows if stored["by_ends"] else None,
        test_overlap=overlap.removeprefix("warning: "),
        reordered=_TRAIN_IS_CUT if len(splits) == 1 else "",
    )


def _arrange(
    table: Any,
    columns: dict[str, str],
    trained: int,
    share: float,
    random_rows: bool,
    metadata: dict[str, Any],
) -> Int64Array:
    """Return the training rows followed by the test rows, and put all but their inputs into ``metadata``.

    ``trained`` is the length of the split train. If that is the whole table, ``share`` of it is held out.
    """
    inputs = columns["input"]
    label = columns["label"]
    party = columns.get("party")
    names, groups = _parties(table, party) if party else (np.empty(0), np.zeros(len(table), np.int64))
    y, classes, declared = _targets(table, inputs, label)

    order = np.arange(len(table))
    notes = []
    steps = []  # The data-dependent steps, which rule out a privacy guarantee.
    gap = None  # For overlapping windows, the number of rows to drop between training and test rows.
    if trained == len(table):
        if random_rows:
            notes.append(_RANDOM_WINDOWS)
        # The rows of the largest party show whether the samples are overlapping windows.
        elif spans := _spans(table, inputs, y, np.flatnonzero(groups == np.bincount(groups).argmax())):
            gap = _gap(spans)
            if gap is None and _is_text(table, inputs) and is_shuffled(spans):
                notes.append(_SHUFFLED)
        if gap is None:
            order, trained = _held_out_last(groups, share)
            where = ""
        else:
            order, trained = _held_out_ends(groups, share, gap)
            where = ", from the end of each text"
        notes.append(f"{len(order) - trained} samples of the split train are held out for testing{where}")
        steps.append("the test samples are chosen by their positions (give the data set a test split)")
    # A label that only the training rows have makes the number of classes depend on private data.
    if not declared and not np.isin(y, y[order[trained:]]).all():
        steps.append(f"{INFERRED_CLASSES} (make the column a ClassLabel)")

    metadata.update(y=y[order], groups=groups[order].astype(np.min_scalar_type(len(names))), names=names)
    metadata.update(classes=classes or 0, trained=trained, by_ends=gap is not None, notes=notes, steps=steps)
    return order


def _spans(table: Any, column: str, y: Array, rows: Int64Array) -> list[str]:
    """Return a string for each of the first ``rows``: its tokens and then its label, as characters.

    Strings make it easy to search for overlaps. The result is empty unless inputs and labels are tokens.
    """
    with suppress(DataError, _HasColourError, ValueError, OverflowError):  # The conversion reports faults.
        first = next(_inputs(table, column, rows[:1], colour=False))
        if first.ndim == 2 and first.dtype.kind == y.dtype.kind == "i":
            rows = rows[: _COMPARED_TOKENS // (1 + first.size)]
            tokens = np.column_stack([np.concatenate([*_inputs(table, column, rows, colour=False)]), y[rows]])
            # Rows of zeros and ones would overlap by chance.
            return ["".join(map(chr, row)) for row in tokens.tolist()] if tokens[:, :-1].max() > 1 else []
    return []


def _gap(spans: list[str]) -> int | None:
    """Return how many later windows share text with a window, or None unless most overlap the next one."""
    # Rows that are mostly padding overlap by chance, but not by one stride.
    strides = Counter(shift(*pair) for pair in pairwise(spans))
    stride = next((step for step, pairs in strides.items() if 2 * pairs >= len(spans)), None)
    if stride is None:
        return None
    # A span is a window and its label. The k-th next window overlaps if k * stride <= window length - 1.
    return (len(spans[0]) - 2) // stride


def _are_windows(x: Array) -> bool:
    """Return whether most rows of numbers, (n, steps, ...), continue the row before them."""
    if x.dtype == np.uint8 or x.size > sys.maxunicode:  # These are images, or too many to be characters.
        return False
    codes = np.unique(x, return_inverse=True)[1].reshape(len(x), -1)
    spans = ["".join(map(chr, row)) for row in codes.tolist()]
    # Rows that overlap by chance also do so in the reverse order.
    return _gap(spans) is not None and _gap(spans[::-1]) is None


def _open(path: str, subset: str | None, *, with_test: bool) -> dict[str, Any]:
    """Return the training split by its name, followed by the test split if there is one."""
    if find_spec("datasets") is None:
        raise DataError("data: huggingface needs the package datasets: pip install 'hpc_fl[huggingface]'")
    datasets = import_module("datasets")
    local = expand_home(path)
    try:
        if any((local / marker).exists() for marker in ("dataset_dict.json", "state.json")):
            loaded = datasets.load_from_disk(str(local))
        elif local.is_file():
            loaded = datasets.Dataset.from_parquet(str(local))
        else:
            loaded = datasets.load_dataset(str(local), subset)
    except Exception as error:  # The library passes on the errors of its many readers.
        raise DataError(
            f"data.path: {path} cannot be loaded ({error.__cause__ or error}). Give a data set's name or "
            "folder, or a Parquet file."
        ) from error

    splits = loaded if isinstance(loaded, dict) else {"train": loaded}
    if not splits.get("train"):
        raise DataError(f"data.path: {path} has the splits {few([*splits])}. It needs samples in train.")
    tests = [name for name in ("test", "validation", "valid") if with_test and splits.get(name)]
    return {name: splits[name] for name in ("train", *tests[:1])}


def _joined(splits: dict[str, Any], columns: dict[str, str]) -> Any:
    """Return the splits as one table of ``columns``, which are given by their configuration keys."""
    for name, split in splits.items():
        for key, column in columns.items():
            if column not in split.features:
                known = few(split.column_names, 12)
                raise DataError(f"data.{key}: got {column!r}, but the split {name} has the columns {known}")
            if split.features[column] != splits["train"].features[column]:
                raise DataError(f"data.{key}: {column!r} has another type in {name} than in train. Cast it.")
    # Two configuration keys may name the same column.
    parts = [split.with_format(None).select_columns(sorted({*columns.values()})) for split in splits.values()]
    return import_module("datasets").concatenate_datasets(parts)


def _column(table: Any, column: str) -> Array:
    from hpc_fl.data.pytorch.columns import find_column  # This imports torch.

    values = find_column(table, column)
    if values is None or (values.dtype.kind == "f" and not np.isfinite(values).all()):
        raise DataError(f"the column {column!r} needs one number or text in each row. Remove the other rows.")
    return values


def _is_text(table: Any, column: str) -> bool:
    return getattr(table.features[column], "dtype", None) in ("string", "large_string")


def _parties(table: Any, column: str) -> tuple[Array, Int64Array]:
    """Return the sorted names and each row's number, without holding every row's text at once."""
    chunks = ceil_div(len(table), _COLUMN_CHUNK)
    parts = [
        np.unique(_column(table.shard(chunks, chunk, contiguous=True), column), return_inverse=True)
        for chunk in range(chunks)
    ]
    # Each part is (a chunk's names, its rows' indices into them). Renumber the rows by all names.
    names = np.unique(np.concatenate([chunk_names for chunk_names, _ in parts]))
    groups = np.concatenate([np.searchsorted(names, chunk_names)[numbers] for chunk_names, numbers in parts])
    return names, groups


def _held_out_ends(groups: Int64Array, share: float, gap: int) -> tuple[Int64Array, int]:
    """Like :func:`_held_out_last` with each group's last rows, and drop ``gap`` rows before them."""
    train = []
    test = []
    # Each group's rows, in the order of the table.
    for rows in np.split(np.argsort(groups, kind="stable"), np.cumsum(np.bincount(groups))[:-1]):
        kept, held = np.split(rows, [len(rows) - held_out_count(len(rows), share)])
        # A short text keeps half of its rows. Even without a gap, no training input holds a test answer.
        train.append(kept[: len(kept) - min(gap, len(kept) // 2)])
        test.append(held)
    return np.concatenate(train + test), sum(map(len, train))


def _held_out_last(groups: Int64Array, share: float) -> tuple[Int64Array, int]:
    """Hold out ``share`` of each group. Return all rows, test rows last, and the number of training rows."""
    # A source without features, in which each group becomes one party.
    rows = ArraySource(np.empty((len(groups), 0)), groups, groups)
    train, test = hold_out(rows, natural(rows, int(groups.max()) + 1, rng=np.random.default_rng(0)), share)
    return np.concatenate([*map(np.sort, (*train.rows, *test.rows))]), int(train.sizes.sum())


def _targets(table: Any, inputs: str, label: str) -> tuple[Array, int | None, bool]:
    """Return the targets, the number of classes, and whether the classes are known without the samples."""
    y = _column(table, label)
    if _is_text(table, inputs):
        if y.dtype != "U1" or (y == "").any():
            raise DataError(
                f"data.input: {inputs!r} holds text, but {label!r} is not its next character. Tokenise the "
                "text, and use hpc_fl.from_torch."
            )
        return characters(y.tolist())[:, 0], len(ALPHABET), True
    if y.dtype.kind == "f":
        return y, None, True
    if y.dtype.kind == "U":
        y = np.unique(y, return_inverse=True)[1]
    if y.min() < 0:
        raise DataError(
            f"data.label: {label!r} has the value {y.min()}. Number the classes from 0, or set data.holdout "
            "if the test split has no labels."
        )
    declared = getattr(table.features[label], "num_classes", None)
    return y, declared or int(y.max()) + 1, bool(declared)


def _inputs(table: Any, column: str, order: Int64Array, *, colour: bool) -> Iterator[Array]:
    """Yield the decoded inputs of the rows ``order``, a block at a time."""
    forms = set()
    for start in range(0, len(order), _CHUNK):
        rows = order[start : start + _CHUNK].tolist()
        try:
            block = _decoded(table[rows][column], colour=colour)
            forms.add((block.shape[1:], block.dtype.name))
            if len(forms) > 1:
                raise ValueError(f"it has {sorted(forms)}")
        except (OSError, ValueError, TypeError, ImportError) as error:
            raise DataError(
                f"data.input: {column!r} cannot be read as samples of one shape in the rows {min(rows)} to "
                f"{max(rows)} ({error}). Repair them, or transform them and use hpc_fl.from_torch."
            ) from error
        yield block


def _decoded(values: list[Any], *, colour: bool) -> Array:
    """Stack images as uint8, characters as int16, and numbers as int64 or float32."""
    if any(value is None for value in values):
        raise ValueError("a value is missing")
    if isinstance(values[0], str):
        return characters(values)
    if hasattr(values[0], "getbands"):  # a PIL image
        if any(image.getbands() in (("I",), ("F",)) for image in values):
            raise ValueError("an image has more than 8 bits")
        if not colour and any(image.mode not in ("1", "L", "LA") for image in values):
            raise _HasColourError
        images = [image.convert("RGB" if colour else "L") for image in values]
        if len(forms := {f"{image.width}x{image.height}" for image in images}) > 1:
            raise ValueError(f"the images are {few(sorted(forms))}")
        # (n, height, width, channels) -> (n, channels, height, width)
        return np.stack([np.atleast_3d(image) for image in images]).transpose(0, 3, 1, 2)
    block = np.array(values)
    if block.dtype.kind not in "bif":
        raise ValueError("a value is not an image, text or numbers")
    block = block[:, None] if block.ndim == 1 else block
    return block if block.dtype.kind == "i" else block.astype(np.float32)
