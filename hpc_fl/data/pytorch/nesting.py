"""Looks inside a data set without reading a sample: at the data sets and other objects that it holds."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache, partial, wraps
from logging import Logger
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, cast

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset

from hpc_fl.data.source import Int64Array

_DEPTH: Final = 12
_MOST_ITEMS: Final = 64
"""A longer list or dictionary is taken to hold samples, unless it begins with a data set."""
_LRU_CACHE: Final = type(lru_cache(len))
_OPAQUE: Final = (str, int, float, type(None), type, ModuleType, Logger, Tensor, np.ndarray)
_FINDINGS: Final = ContextVar[dict[object, Any]]("findings")


@contextmanager
def sharing_findings() -> Iterator[None]:
    """Let the parties that the block opens share what is found in a data set of which each has a view."""
    token = _FINDINGS.set({})
    try:
        yield
    finally:
        _FINDINGS.reset(token)


def once_for_all_parties[Search: Callable[..., Any]](search: Search) -> Search:
    """Cache a search by the identity of its data set, for the length of :func:`sharing_findings`."""

    @wraps(search)
    def cached(dataset: Any, *args: Any, **kwargs: Any) -> Any:
        # Outside sharing_findings, this is a new dictionary, so nothing is cached.
        findings = _FINDINGS.get({})
        key = (search, id(dataset), args, *kwargs.items())
        if key not in findings:  # Holding the data set keeps its id unique.
            findings[key] = dataset, search(dataset, *args, **kwargs)
        return findings[key][1]

    return cast(Search, cached)


def inner_rows(dataset: Any, rows: Int64Array) -> dict[int, tuple[Any, Int64Array]]:
    """Return the parts of a Subset or ConcatDataset that hold ``rows``, by number, each with its own rows.

    The result is empty for other data sets, and for those that are not indexed in torch's way.
    """
    with suppress(Exception):
        if isinstance(dataset, Subset):
            indices: Any = dataset.indices
            if isinstance(indices, Tensor):
                indices = indices.cpu().numpy()
            inner: Any
            if isinstance(indices, np.ndarray):
                inner = indices[rows]
            else:
                inner = [indices[row] for row in rows.tolist()]
            return {0: (dataset.dataset, np.array(inner, np.int64).reshape(len(rows)))}
        if isinstance(dataset, ConcatDataset):
            ends = dataset.cumulative_sizes
            parts = dict[int, list[int]]()
            for row in (rows % len(dataset)).tolist():
                part = bisect_right(ends, row)
                part_start = ends[part - 1] if part else 0
                parts.setdefault(part, []).append(row - part_start)
            return {part: (dataset.datasets[part], np.array(parts[part])) for part in sorted(parts)}
    return {}


def length_of(value: Any) -> int | None:
    """Return the length of a data set or another object, or None if it has none."""
    try:
        return len(value)
    except Exception:
        return None


def attributes(value: object) -> dict[str, Any]:
    """Return an object's own attributes, without calling its ``__getattr__``."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError, TypeError:
        return {}


def held_objects(roots: Iterable[Any], *, with_long_lists: bool = True) -> Iterator[Any]:
    """Yield the ``roots`` and the objects that they refer to, such as transforms, once each."""
    # A breadth-first search. ``seen`` holds the objects too, so that their ids are not reused.
    level = list(roots)
    seen: dict[int, Any] = {}
    for _ in range(_DEPTH):
        new = {
            id(value): value
            for value in level
            if id(value) not in seen and not issubclass(type(value), _OPAQUE)
        }
        seen |= new
        yield from new.values()
        level = []
        for value in new.values():
            with suppress(Exception):  # Even isinstance may run a user's code.
                if with_long_lists or not is_long_list(value):
                    level += _referents(value)


def is_long_list(value: Any) -> bool:
    """Return whether a value is a long list, tuple or dictionary, such as the parts of a ConcatDataset."""
    return type(value) in (list, tuple, dict) and len(value) > _MOST_ITEMS


def cached_items(dataset: Any) -> int:
    """Return the number of entries in the lists, dictionaries and ``lru_cache``s that could hold samples."""
    count = 0
    for held in held_objects([dataset]):
        if issubclass(type(held), list | dict) and held:
            items = held.values() if isinstance(held, dict) else held
            # The newest entry shows whether the container holds decoded samples.
            if not _is_plain(next(reversed(items))):
                count += sum(item is not None for item in items)
        caches = (value for value in (held, *vars(type(held)).values()) if type(value) is _LRU_CACHE)
        count += sum(cache.cache_info().currsize for cache in caches)
    return count


def _is_plain(value: object) -> bool:
    """Return whether a value is only numbers and text, such as a path with its label."""
    return all(map(_is_plain, value)) if isinstance(value, tuple) else isinstance(value, str | int | float)


def _referents(value: Any) -> Iterator[Any]:
    """Yield what ``value`` refers to: its items, the variables that a function uses, or its attributes."""
    kind = type(value)
    if kind in (list, tuple, dict):
        items = value.values() if kind is dict else value
        if len(items) <= _MOST_ITEMS or isinstance(next(iter(items)), Dataset):
            yield from list(items)
    elif kind is FunctionType:
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
        used_globals = map(value.__globals__.get, value.__code__.co_names)
        # Global functions are skipped, because they lead through libraries.
        yield from (used for used in used_globals if type(used) is not FunctionType)
    elif kind is MethodType:
        yield value.__self__
    elif kind is partial:
        yield from (value.func, value.args, value.keywords)
    else:
        yield from attributes(value).values()
        yield vars(kind).get("__getitem__")  # It may use a global transform or generator.
