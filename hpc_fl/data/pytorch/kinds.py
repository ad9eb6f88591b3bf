"""Recognises the kinds of data sets, without importing the libraries that define them."""

from collections.abc import Iterable, Iterator, Mapping
from os import PathLike
from typing import Any, Final

import numpy as np

from hpc_fl.errors import DataError, few

_SPLITS: Final = frozenset({"train", "test", "validation", "valid", "val", "dev"})
_SAMPLER: Final = (
    "The run then shuffles all samples itself, so a sampler or batch_sampler is lost. To keep one, iterate "
    "over your own loader in train(local=...). For a sampler that selects samples, pass a Subset."
)


def is_a(value: object, library: str, *names: str) -> bool:
    """Return whether ``value`` is an instance of one of the named classes of a top-level package."""
    return any(
        kind.__name__ in names and kind.__module__.partition(".")[0] == library
        for kind in type(value).__mro__
    )


def is_stream(dataset: object) -> bool:
    """Return whether a data set can only be iterated."""
    if is_a(dataset, "torch", "IterableDataset") or is_a(dataset, "datasets", "IterableDataset"):
        return True
    return isinstance(dataset, Iterable) and not hasattr(dataset, "__getitem__")


def is_factory(value: object) -> bool:
    """Return whether ``value`` is a function or class that makes a data set, rather than a data set."""
    is_data = hasattr(value, "__getitem__") or hasattr(value, "__iter__")
    return isinstance(value, type) or (callable(value) and not is_data)


def check_dataset(dataset: Any, name: str) -> None:
    """Raise DataError, saying what to pass instead, unless ``dataset`` is map-style or iterable."""
    if advice := _advice(dataset):
        raise DataError(f"{name}: got {type(dataset).__name__}, which is not a usable data set. {advice}")


def check_parties(parties: Mapping[Any, Any], argument: str) -> list[str]:
    """Return the keys as names. Raise DataError if they repeat, or name splits instead of parties."""
    names = [str(party) for party in parties]
    if "train" in names and _SPLITS.issuperset(names):
        raise DataError(
            f"from_torch: {argument} is a {type(parties).__name__} of the splits {few(names)}, which would "
            'become parties. Pass the splits separately: from_torch(data["train"], data["test"]).'
        )
    if len(set(names)) < len(names):
        raise DataError(f"from_torch: two keys of {argument} give the same party name: {few(list(parties))}")
    return names


def unwrapped_advice(value: Any) -> str:
    """Say how to wrap torch data that came without :func:`from_torch`, or return "" for other values."""
    if is_a(value, "torch", "DataLoader"):
        return f"Pass hpc_fl.from_torch(loader.dataset, test_set, collate_fn=loader.collate_fn). {_SAMPLER}"
    if is_a(value, "datasets", "DatasetDict", "IterableDatasetDict"):
        return 'Pass hpc_fl.from_torch(data["train"], data["test"]).'
    if is_a(value, "torch", "Dataset") or is_a(value, "datasets", "Dataset", "IterableDataset"):
        return "Pass hpc_fl.from_torch(train_set, test_set), where train_set may also be {party: dataset}."
    if isinstance(value, tuple | list):  # such as (train_set, test_set)
        return next(filter(None, map(unwrapped_advice, value[:2])), "")
    return ""


def _advice(dataset: Any) -> str:
    """Return the advice for the first mistake that ``dataset`` shows, or "" if it is a usable data set."""
    if isinstance(dataset, Mapping):
        return f"Pass one of its entries ({few(list(dataset))}), and the test samples as the argument test."
    map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    mistakes = (
        (
            is_a(dataset, "torch", "DataLoader"),
            f"Pass loader.dataset with collate_fn=loader.collate_fn, and set training.batch_size. {_SAMPLER}",
        ),
        (
            isinstance(dataset, np.ndarray)
            or is_a(dataset, "torch", "Tensor")
            or is_a(dataset, "pandas", "NDFrame"),
            "Use hpc_fl.from_arrays, or wrap tensors in a TensorDataset.",
        ),
        (
            isinstance(dataset, Iterator) and not is_a(dataset, "torch", "IterableDataset"),
            "An iterator can be read only once. Use an IterableDataset whose __iter__ starts again.",
        ),
        (
            isinstance(dataset, tuple | list) and bool(unwrapped_advice(dataset)),
            "It holds data sets instead of samples. Pass {party: dataset}, or a ConcatDataset.",
        ),
        (
            isinstance(dataset, str | bytes | PathLike | set) or not (map_style or is_stream(dataset)),
            "Pass an object with __getitem__ and __len__, or an IterableDataset.",
        ),
    )
    return next((advice for applies, advice in mistakes if applies), "")
