"""Finds one value per sample, such as its label or group, without decoding the samples."""

from collections.abc import Mapping, Sequence
from operator import index
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpc_fl.data.batch import TARGET_KEYS
from hpc_fl.data.masked import require_unmasked
from hpc_fl.data.pytorch.kinds import is_a
from hpc_fl.data.pytorch.nesting import once_for_all_parties
from hpc_fl.data.source import Array, Int64Array
from hpc_fl.errors import DataError, few


class ReaderClasses(list[str]):
    """The class names that timm's reader has. They are compared, but do not set the number of classes.

    A ``class_map`` may name more classes than the model has, and stored runs record no number for such data.
    """


def find_labels(dataset: Any) -> Array | None:
    """Return the values (n,) of the usual attribute, column or tuple element, or None if there are none."""
    values = _find(dataset, ("targets", *TARGET_KEYS), last=True)
    return None if values is None or values.dtype.kind == "f" else values


def find_column(dataset: Any, column: str) -> Array | None:
    """Return the values (n,) of the named column, attribute or dictionary key, or None if there is none."""
    return _find(dataset, (column,), last=False)


def resolve(dataset: Any, given: Any, argument: str, name: str) -> Array:
    """Return the values (n,) that an argument of ``from_torch`` names or holds, or raise DataError."""
    require_unmasked(given, f"{name}: {argument}")
    values = find_column(dataset, given) if isinstance(given, str) else _per_sample(given, len(dataset))
    if values is None and isinstance(given, str) and _has_missing_values(dataset, given):
        raise DataError(
            f"{name}: {argument}={given!r} has missing values (None). Fill them in, or remove those samples. "
            "If names such as NA or None were in a CSV file, read it with keep_default_na=False."
        )
    if values is None and isinstance(given, str):
        columns = f" Its columns are {few(dataset.column_names)}." if hasattr(dataset, "column_names") else ""
        raise DataError(
            f"{name}: {argument}={given!r} is no column or attribute with one value per sample.{columns}"
        )
    if values is None:
        raise DataError(
            f"{name}: {argument} must be a column's name, or one integer or text for each of the "
            f"{len(dataset)} samples, but is {given!r:.80}"
        )
    if values.dtype.kind == "f" and (values != np.floor(values)).any():
        raise DataError(f"{name}: {argument} holds fractions or missing values. Give integers or text.")
    return values.astype(np.int64) if values.dtype.kind == "f" else values


def _has_missing_values(dataset: Any, column: str) -> bool:
    """Return whether the named column, attribute or dictionary key exists, and is None for some sample."""
    if isinstance(dataset, Subset):
        return _has_missing_values(dataset.dataset, column)
    if is_a(dataset, "datasets", "Dataset"):
        return column in dataset.column_names and dataset.data.column(column).null_count > 0
    if isinstance(dataset, list | tuple):
        return any(isinstance(sample, Mapping) and sample.get(column, "") is None for sample in dataset)
    values = getattr(dataset, column, None)
    return isinstance(values, list | tuple) and any(value is None for value in values)


def numbered(*values: Array) -> list[Int64Array]:
    """Replace the values of several arrays by their positions among all distinct values, in sorted order."""
    codes = np.unique(np.concatenate(values), return_inverse=True)[1].astype(np.int64)
    return np.split(codes, np.cumsum([len(part) for part in values])[:-1])


@once_for_all_parties
def class_names(dataset: Any, column: str | None) -> list[str] | None:
    """Return the names of the classes that the data set declares, in the order of their numbers.

    Raises:
        DataError: If the parts of a ConcatDataset number their classes differently.
    """
    if isinstance(dataset, Subset):
        return class_names(dataset.dataset, column)
    if isinstance(dataset, ConcatDataset):
        parts = {
            f"part {i} of a ConcatDataset": class_names(part, column)
            for i, part in enumerate(dataset.datasets)
        }
        return same_class_names(parts)
    if is_a(dataset, "datasets", "Dataset", "IterableDataset"):
        features = dataset.features or {}
        feature = next((features[key] for key in (*TARGET_KEYS, column) if key in features), None)
        names = getattr(feature, "names", None)
    elif transforms_targets(dataset):
        return None
    else:
        names = getattr(dataset, "classes", None)
    if isinstance(names, list | tuple) and names:
        return [str(name) for name in names]
    return _reader_classes(dataset)


def _reader_classes(dataset: Any) -> ReaderClasses | None:
    """Return the class names of a data set of timm, if they are numbered 0, 1, 2, ... without repeats."""
    numbers = getattr(getattr(dataset, "reader", None), "class_to_idx", None)
    if not isinstance(numbers, Mapping) or not all(isinstance(name, str) for name in numbers):
        return None
    name_of = {number: name for name, number in numbers.items()}
    if not numbers or name_of.keys() != set(range(len(numbers))):
        return None
    return ReaderClasses(name_of[number] for number in range(len(numbers)))


def same_class_names(names: Mapping[str, list[str] | None]) -> list[str] | None:
    """Return the longest list of class names. Raise DataError if a number means two different classes."""
    known = {owner: classes for owner, classes in names.items() if classes}
    longest = max(known, key=lambda owner: len(known[owner]), default=None)
    if longest is None:
        return None
    for owner, classes in known.items():
        for number, (name, expected) in enumerate(zip(classes, known[longest], strict=False)):
            if name != expected:
                raise DataError(
                    f"label {number} means {name!r} in {owner}, but {expected!r} in {longest}. Number the "
                    "classes alike everywhere, for example by giving every image folder the same subfolders. "
                    "timm skips empty folders, so pass each of its data sets the same "
                    "class_map={name: label}, with all classes."
                )
    return known[longest]


@once_for_all_parties
def transforms_targets(dataset: Any) -> bool:
    """Return whether the data set has a ``target_transform``, so that ``targets`` are not what it returns."""
    if isinstance(dataset, Subset):
        return transforms_targets(dataset.dataset)
    if isinstance(dataset, ConcatDataset):
        return any(map(transforms_targets, dataset.datasets))
    return getattr(dataset, "target_transform", None) is not None


def transformed_labels(dataset: Any) -> Int64Array | None:
    """Return the labels (n,) after each ``target_transform``, or None if they are unknown or no integers."""
    if isinstance(dataset, Subset):
        labels = transformed_labels(dataset.dataset)
        return None if labels is None else labels[np.asarray(dataset.indices, np.int64)]
    if isinstance(dataset, ConcatDataset):
        wrapped: list[Any] = dataset.datasets
        parts = [transformed_labels(part) for part in wrapped if len(part)]
        known = [part for part in parts if part is not None]
        return np.concatenate(known) if len(known) == len(parts) else None
    if (values := find_labels(dataset)) is None:
        return None
    distinct, places = np.unique(values, return_inverse=True)
    transform = getattr(dataset, "target_transform", None) or (lambda label: label)
    try:
        return np.array([index(transform(label)) for label in distinct.tolist()], np.int64)[places]
    except Exception:  # The function may take or return anything else, such as a one-hot vector.
        return None


@once_for_all_parties
def _find(dataset: Any, keys: Sequence[str], *, last: bool) -> Array | None:
    """Look for the first of ``keys``. With ``last``, the last element of samples in memory also counts."""
    if is_a(dataset, "datasets", "Dataset"):
        return _arrow_column(dataset, next((key for key in keys if key in dataset.column_names), None))
    if isinstance(dataset, list | tuple):
        return _of_samples(dataset, keys, last=last)
    for key in keys:
        if (values := _per_sample(getattr(dataset, key, None), len(dataset))) is not None:
            return values
    return _find_in_wrapped(dataset, keys, last=last)


def _find_in_wrapped(dataset: Any, keys: Sequence[str], *, last: bool) -> Array | None:
    """Look in the data sets or tensors that one of torch's wrappers holds."""
    if isinstance(dataset, Subset):
        values = _find(dataset.dataset, keys, last=last)
        return None if values is None else values[np.asarray(dataset.indices, np.int64)]
    if isinstance(dataset, ConcatDataset):
        wrapped: list[Any] = dataset.datasets
        parts = [_find(part, keys, last=last) for part in wrapped if len(part)]
        known = [part for part in parts if part is not None]
        return np.concatenate(known) if known and len(known) == len(parts) else None
    if last and isinstance(dataset, TensorDataset) and len(dataset.tensors) > 1:
        return _per_sample(dataset.tensors[-1], len(dataset))
    return None


def _arrow_column(dataset: Any, column: str | None) -> Array | None:
    """Read a column of numbers or text from a Hugging Face data set, bypassing its format and transform."""
    if column is None or not is_a(dataset.features[column], "datasets", "Value", "ClassLabel"):
        return None
    values = dataset.with_format("arrow").select_columns([column])[:].column(0)
    return _per_sample(values.to_numpy(), len(dataset))


def _of_samples(samples: Sequence[Any], keys: Sequence[str], *, last: bool) -> Array | None:
    """Read one value from each sample: under the first of ``keys`` or, with ``last``, at a tuple's end."""
    first = samples[0] if samples else None
    place: str | int | None = None
    if isinstance(first, Mapping):
        place = next((key for key in keys if key in first), None)
    elif last and isinstance(first, tuple | list) and len(first) > 1:
        place = -1
    if place is None:
        return None
    try:
        values = [sample[place] for sample in samples]
    except TypeError, LookupError:  # Training names the malformed sample and its party.
        return None
    return _per_sample(values, len(samples))


def _per_sample(values: Any, samples: int) -> Array | None:
    """Return ``values`` as an array of numbers or text, or None unless there is exactly one per sample."""
    if isinstance(values, Tensor):
        values = values.detach().cpu()
        values = values.double() if values.is_floating_point() else values  # NumPy has no bfloat16.
    if isinstance(values, str | Mapping) or not hasattr(values, "__len__") or getattr(values, "ndim", 1) != 1:
        return None
    # The first value shows whether these are scalars, before all of them are converted.
    if len(values) != samples or not samples or np.ndim(next(iter(values))):
        return None

    try:
        array = np.asarray(values)
    except TypeError, ValueError, RuntimeError:
        return None
    if array.dtype.kind == "O" and all(isinstance(value, str) for value in array):
        array = array.astype(str)
    return array if array.dtype.kind in "biufU" else None
