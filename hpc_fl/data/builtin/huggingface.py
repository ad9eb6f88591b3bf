"""Columns of a Hugging Face data set as inputs, labels and parties."""

from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import numpy as np

from hpc_fl.data.builtin.cache import cached_rows, file_versions
from hpc_fl.data.builtin.images import scaled_pixels
from hpc_fl.data.builtin.leaf import ALPHABET, characters
from hpc_fl.data.partition import natural
from hpc_fl.data.provenance import INFERRED_CLASSES, Provenance
from hpc_fl.data.source import Array, ArraySource, Dataset, Int64Array
from hpc_fl.data.splits.party_test import hold_out
from hpc_fl.errors import DataError, few

_HOLDOUT: Final = 0.1
_CHUNK: Final = 256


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

    The inputs are decoded once into ``~/.cache/hpc_fl/huggingface``, and then memory-mapped. Use
    :func:`from_torch` for augmentation, padding or decoding on demand.

    Args:
        path: A name or folder for ``load_dataset``, a folder of ``save_to_disk``, or a Parquet file.
        input: The column of images, numbers, or texts whose label is the next character.
        label: The column of classes, as integers or text, or of floats for regression.
        party: The column that names each sample's party.
        subset: The data set's configuration, if it has several.
        holdout: The share of each party's training samples to test on. None tests on the split ``test`` or
            ``validation``, and holds out 0.1 if there is neither.

    Returns:
        A data set with a named group for each party. Images are float32 (channels, height, width) in [0, 1].

    Raises:
        DataError: If the data cannot be loaded, or a column is missing or has unusable values.
    """
    splits = _open(str(path), subset, with_test=holdout is None)
    table = _joined(splits, {"input": input, "label": label} | ({"party": party} if party else {}))
    owners = _column(table, party) if party else np.zeros(len(table), np.int64)
    names, groups = np.unique(owners, return_inverse=True)
    order, trained, notes, steps = np.arange(len(table)), len(splits["train"]), [], []
    if len(splits) == 1:
        order, trained = _held_out_last(groups, holdout or _HOLDOUT)
        if trained == len(order):
            raise DataError(f"data.holdout: no party of {path} has a sample to spare. Add a split test.")
        notes.append(f"{len(order) - trained} samples of the split train are held out for testing")
        steps.append("the test samples are chosen by their positions (give the data set a test split)")
    y, classes, declared = _targets(table, input, label)
    if not declared and not np.isin(y, y[order[trained:]]).all():
        steps.append(f"{INFERRED_CLASSES} (make the column a ClassLabel)")
    files = file_versions(Path(one["filename"]) for one in table.cache_files)
    key = files, [one._fingerprint for one in splits.values()], input, party, holdout
    x, _ = cached_rows("huggingface", key, lambda _: _inputs(table, input, order))
    if x.dtype == np.int64:
        notes.append(f"the integers in {input!r} are tokens; if they are features, cast them to floats")
    scale = scaled_pixels if x.dtype == np.uint8 else None
    train, test = (
        ArraySource(x[part], y[order[part]], groups[order[part]] if party else None, transform=scale)
        for part in (slice(trained), slice(trained, None))
    )
    return Dataset(
        Path(path).name,
        train,
        test,
        classes,
        tuple(notes),
        provenance=Provenance(across_parties=tuple(steps)),
        group_names=tuple(map(str, names)) if party else (),
    )


def _open(path: str, subset: str | None, *, with_test: bool) -> dict[str, Any]:
    """Return the training split by its name, followed by the test split if there is one."""
    if find_spec("datasets") is None:
        raise DataError("data: huggingface needs the package datasets: pip install 'hpc_fl[huggingface]'")
    datasets, local = import_module("datasets"), Path(path).expanduser()
    try:
        if any((local / marker).exists() for marker in ("dataset_dict.json", "state.json")):
            found = datasets.load_from_disk(str(local))
        elif local.is_file():
            found = datasets.Dataset.from_parquet(str(local))
        else:
            found = datasets.load_dataset(str(local), subset)
    except Exception as error:  # The library passes on the errors of its many readers.
        raise DataError(
            f"data.path: {path} cannot be loaded ({error.__cause__ or error}). Give a data set's name or "
            "folder, or a Parquet file."
        ) from error
    splits = found if isinstance(found, dict) else {"train": found}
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
    parts = [split.with_format(None).select_columns(sorted({*columns.values()})) for split in splits.values()]
    return import_module("datasets").concatenate_datasets(parts)


def _column(table: Any, column: str) -> Array:
    from hpc_fl.data.pytorch.columns import find_column  # This imports torch.

    values = find_column(table, column)
    if values is None or (values.dtype.kind == "f" and not np.isfinite(values).all()):
        raise DataError(f"the column {column!r} needs one number or text in each row. Remove the other rows.")
    return values


def _held_out_last(groups: Int64Array, share: float) -> tuple[Int64Array, int]:
    """Return the rows with a share of each group at the end, and the number of the others."""
    rows = ArraySource(np.empty((len(groups), 0)), groups, groups)
    train, test = hold_out(rows, natural(rows, int(groups.max()) + 1, rng=np.random.default_rng(0)), share)
    return np.concatenate([*map(np.sort, (*train.rows, *test.rows))]), int(train.sizes.sum())


def _targets(table: Any, inputs: str, label: str) -> tuple[Array, int | None, bool]:
    """Return the targets, the number of classes, and whether the classes are known without the samples."""
    y = _column(table, label)
    if getattr(table.features[inputs], "dtype", None) in ("string", "large_string"):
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


def _inputs(table: Any, column: str, order: Int64Array) -> Iterator[Array]:
    """Yield the decoded inputs of the rows ``order``, a block at a time."""
    forms = set()
    for start in range(0, len(order), _CHUNK):
        rows = order[start : start + _CHUNK].tolist()
        try:
            block = _decoded(table[rows][column])
            forms.add((block.shape[1:], block.dtype.name))
            if len(forms) > 1:
                raise ValueError(f"it has {sorted(forms)}")
        except (OSError, ValueError, TypeError, ImportError) as error:
            raise DataError(
                f"data.input: {column!r} cannot be read as samples of one shape in the rows {min(rows)} to "
                f"{max(rows)} ({error}). Repair them, or transform them and use hpc_fl.from_torch."
            ) from error
        yield block


def _decoded(values: list[Any]) -> Array:
    """Stack images as uint8, characters as int16, and numbers as int64 or float32."""
    if any(value is None for value in values):
        raise ValueError("a value is missing")
    if isinstance(values[0], str):
        return characters(values)
    if hasattr(values[0], "getbands"):
        if any(image.getbands() in (("I",), ("F",)) for image in values):
            raise ValueError("an image has more than 8 bits")
        images = [image.convert("L" if image.mode in ("1", "L", "LA") else "RGB") for image in values]
        if len(forms := {f"{image.mode} {image.width}x{image.height}" for image in images}) > 1:
            raise ValueError(f"the images are {few(sorted(forms))}")
        return np.stack([np.atleast_3d(image) for image in images]).transpose(0, 3, 1, 2)
    block = np.array(values)
    if block.dtype.kind not in "bif":
        raise ValueError("a value is not an image, text or numbers")
    block = block[:, None] if block.ndim == 1 else block
    return block if block.dtype.kind == "i" else block.astype(np.float32)
