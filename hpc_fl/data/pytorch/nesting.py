"""Looks inside a data set without reading a sample: at the data sets and other objects that it holds."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from logging import Logger
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset

from hpc_fl.data.source import Int64Array

_DEPTH: Final = 12
_MOST_ITEMS: Final = 64
"""A longer list or dictionary is taken to hold samples, unless it begins with a data set."""
_LRU_CACHE: Final = type(lru_cache(len))
_OPAQUE: Final = (str, int, float, type(None), type, ModuleType, Logger, Tensor, np.ndarray)


def inner_rows(dataset: Any, rows: Int64Array) -> dict[int, tuple[Any, Int64Array]]:
    """Return the parts of a Subset or ConcatDataset that hold ``rows``, by number, each with its own rows.

    The result is empty for other data sets, and for those that are not indexed in torch's way.
    """
    with suppress(AttributeError, LookupError, TypeError, ValueError):
        if isinstance(dataset, Subset):
            given: Any = dataset.indices
            if isinstance(given, Tensor):
                given = given.cpu().numpy()
            own = given[rows] if isinstance(given, np.ndarray) else [given[row] for row in rows.tolist()]
            return {0: (dataset.dataset, np.array(own, np.int64).reshape(len(rows)))}
        if isinstance(dataset, ConcatDataset):
            starts, rows = [0, *dataset.cumulative_sizes], rows % len(dataset)
            parts = np.searchsorted(starts, rows, side="right") - 1
            return {
                part: (dataset.datasets[part], rows[parts == part] - starts[part])
                for part in np.unique(parts).tolist()
            }
    return {}


def length_of(value: Any) -> int | None:
    """Return the length of a data set or another object, or None if it has none."""
    try:
        return len(value)
    except (TypeError, NotImplementedError):
        return None


def attributes(value: object) -> dict[str, Any]:
    """Return an object's own attributes, without calling its ``__getattr__``."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}


def held_objects(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield the ``roots`` and the objects that they refer to, such as transforms, once each."""
    level = list(roots)
    seen: dict[int, Any] = {}
    for _ in range(_DEPTH):
        new = {id(one): one for one in level if id(one) not in seen and not issubclass(type(one), _OPAQUE)}
        seen |= new
        yield from new.values()
        level = [inner for one in new.values() for inner in _referents(one)]


def cached_items(dataset: Any) -> int:
    """Return the number of entries in the lists, dictionaries and ``lru_cache``s that could hold samples."""
    count = 0
    for held in held_objects([dataset]):
        if issubclass(type(held), list | dict) and held:
            items = held.values() if isinstance(held, dict) else held
            count += 0 if _is_plain(next(reversed(items))) else sum(one is not None for one in items)
        caches = (one for one in (held, *vars(type(held)).values()) if type(one) is _LRU_CACHE)
        count += sum(one.cache_info().currsize for one in caches)
    return count


def _is_plain(value: object) -> bool:
    """Return whether a value is only numbers and text, such as a path with its label."""
    return all(map(_is_plain, value)) if isinstance(value, tuple) else isinstance(value, str | int | float)


def _referents(value: Any) -> Iterator[Any]:
    kind = type(value)
    if kind in (list, tuple, dict):
        items = value.values() if kind is dict else value
        if len(items) <= _MOST_ITEMS or isinstance(next(iter(items)), Dataset):
            yield from list(items)
    elif kind is FunctionType:
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
        used = map(value.__globals__.get, value.__code__.co_names)
        yield from (one for one in used if type(one) is not FunctionType)  # Those lead through libraries.
    elif kind is MethodType:
        yield value.__self__
    elif kind is partial:
        yield from (value.func, value.args, value.keywords)
    else:
        yield from attributes(value).values()
        yield vars(kind).get("__getitem__")
