"""Batches as torch's DataLoader yields them, which the user's functions get under ``training.batches``."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable, Mapping, MutableMapping
from copy import copy
from dataclasses import fields, is_dataclass
from types import ModuleType
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate

from hpc_fl.data.batch import Batch, is_movable
from hpc_fl.data.source import (
    ArraySource,
    BatchSource,
    ConcatSource,
    Form,
    Forms,
    Int64Array,
    Source,
    is_lazy,
)
from hpc_fl.errors import DataError, few


class LoaderBatch(Batch):
    """A batch whose only input is the result of a ``collate_fn``, unconverted."""

    __slots__ = ()

    @classmethod
    def of(cls, collated: Any, size: int) -> LoaderBatch:
        """Wrap what was collated from ``size`` samples."""
        return cls((collated,), None, size)

    def as_collated(self) -> Any:
        assert isinstance(self.inputs, tuple)
        return self.inputs[0]

    def map(self, change: Callable[[Tensor], Tensor], move: Callable[[Any], Any] = copy) -> Batch:
        return self.of(_mapped(self.as_collated(), change, move, frozenset()), self.size)


def _mapped(
    value: Any, change: Callable[[Tensor], Tensor], move: Callable[[Any], Any], parents: frozenset[int]
) -> Any:
    """Apply ``change`` to tensors and ``move`` to objects with ``to``, in copies of their containers."""
    if isinstance(value, Tensor):
        return change(value)
    if is_movable(value):
        return move(value)
    if id(value) in parents or isinstance(value, type | ModuleType):
        return value

    parents |= {id(value)}
    entries = _entries(value)
    mapped = {place: _mapped(item, change, move, parents) for place, item in entries.items()}
    if all(mapped[place] is item for place, item in entries.items()):
        return value
    return _with_entries(value, mapped)


def _with_entries(value: Any, entries: dict[Any, Any]) -> Any:
    """Return a copy of a container or an object, with other :func:`_entries`."""
    kind: Any = type(value)
    if isinstance(value, tuple):
        return _sequence(kind, [*entries.values()])
    if isinstance(value, Mapping) and not isinstance(value, MutableMapping):
        return kind(entries)

    rebuilt: Any = copy(value)
    for place, item in entries.items():
        if isinstance(rebuilt, MutableMapping | list):
            rebuilt[place] = item
        else:
            object.__setattr__(rebuilt, place, item)  # A dataclass may be frozen.
    return rebuilt


def _entries(value: Any) -> dict[Any, Any]:
    """Return a container's items by key or position, or an object's attributes by name."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, tuple | list):
        return dict(enumerate(value))
    names = [field.name for field in fields(value)] if is_dataclass(value) else []
    names += [*getattr(value, "__dict__", ()), *getattr(type(value), "__slots__", ())]
    return {name: getattr(value, name) for name in names if hasattr(value, name)}


def _sequence(kind: Any, items: list[Any]) -> Any:
    return kind(*items) if hasattr(kind, "_fields") else kind(items)


@runtime_checkable
class Collating(Protocol):
    """A source that reads and collates its samples as a DataLoader does."""

    def samples(self, indices: Int64Array) -> Any:
        """Read these samples. Raise DataError, naming the sample, if that fails."""

    def collate_as_loader(self, samples: Any, description: str) -> Any:
        """Collate samples, which an error message calls ``description``."""


def read_as_loader(source: Source, rows: Int64Array) -> LoaderBatch:
    """Return what a DataLoader yields for these rows. Arrays count as a ``TensorDataset``."""
    return LoaderBatch.of(_collated(source, rows), len(rows))


def _collated(source: Source, rows: Int64Array) -> Any:
    # Checking a protocol takes as long as reading a small batch.
    if type(source) is ArraySource or not isinstance(source, (Collating, BatchSource, ConcatSource)):
        return _of_arrays(source, rows)
    description = f"samples {few(rows.tolist())}"
    if isinstance(source, Collating):
        return source.collate_as_loader(source.samples(rows), description)
    if isinstance(source, BatchSource):
        return source.batch(rows).as_collated()

    parts = source.divide(rows)
    first, _, first_rows = parts[0]
    if len(parts) == 1:
        return _collated(first, first_rows)
    samples = _samples(source, rows)
    if isinstance(first, Collating):
        return first.collate_as_loader(samples, description)
    # These samples were collated once already, so the pair keeps its type.
    return _sequence(type(samples[0]), list(default_collate(samples)))


def _samples(source: Source, rows: Int64Array) -> list[Any]:
    """Return single samples, for a batch that spans several parts of a pooled data set."""
    if isinstance(source, Collating):
        return list(source.samples(rows))
    if isinstance(source, ConcatSource):
        by_position: dict[int, Any] = {}
        for part, positions, part_rows in source.divide(rows):
            by_position.update(zip(positions.tolist(), _samples(part, part_rows), strict=True))
        return [by_position[position] for position in range(len(rows))]
    pair = _of_arrays(source, rows)
    return [_sequence(type(pair), list(sample)) for sample in zip(*pair, strict=True)]


def _of_arrays(source: Source, rows: Int64Array) -> Any:
    """Return the rows as a pair of tensors: in the user's dtypes if the user gave them, else as served."""
    if not isinstance(source, ArraySource):
        return [torch.from_numpy(part) for part in source.rows(rows)]
    given = source.given
    x, y = map(torch.from_numpy, source.rows(rows) if given is None else source.unconverted_rows(rows))
    if source.flat_targets:
        y = y[:, 0]
    if given is None:
        return [x, y]
    if given.container is None:
        raise DataError(
            "training.batches: loader cannot rebuild these batches from the two tensors that "
            "on_demand=False keeps. Leave on_demand out, or let the data set and collate_fn return tensors."
        )
    if given.dtypes is not None:
        x_dtype, y_dtype = given.dtypes
        x = x.to(x_dtype)
        y = y.to(y_dtype)
    return _sequence(given.container, [x, y])


def form_of(value: Any, *, with_sizes: bool = False, nested: bool = False) -> Form:
    """Describe a collated batch. It shows no value, and no size unless asked: a length may be private."""
    if isinstance(value, Tensor):
        sizes = [str(value.size(dim)) if with_sizes else "*" for dim in range(1, value.dim())]
        shape = f"(b, {', '.join(sizes)})" if sizes else "(b,)"
        text = f"{str(value.dtype).removeprefix('torch.')} {shape if value.dim() else '()'}"
        return Form(text, (value.dim(), value.dtype is torch.bool))
    name = type(value).__name__
    if not isinstance(value, Mapping | tuple | list):
        return Form(name, name)

    forms = {
        place: form_of(item, with_sizes=with_sizes, nested=True) for place, item in _entries(value).items()
    }
    if type(value) in (dict, tuple, list):
        name = ""
    # A UserDict, such as BatchEncoding, is indexed and unpacked like the dictionary that replaces it.
    kind = "" if isinstance(value, UserDict) else name
    signature = kind, {place: form.signature for place, form in forms.items()}
    if isinstance(value, Mapping):
        entries = ", ".join(f"{place}: {form.text}" for place, form in forms.items())
        return Form(f"{name}{{{entries}}}", signature)
    texts = [form.text for form in forms.values()]
    if len(set(texts)) == 1 and (nested or len(texts) > 2):
        texts = [texts[0], "..."]
    items = ", ".join(texts)
    return Form(f"{name}[{items}]" if isinstance(value, list) else f"{name}({items})", signature)


def forms_of(source: Source) -> Forms | None:
    """Return both forms of a source's batches without reading a sample, or None if they are not known."""
    no_rows = np.empty(0, np.int64)
    if isinstance(source, BatchSource):
        return source.forms
    if isinstance(source, ConcatSource):
        # Pooled data are converted to two arrays, whatever their parts collate.
        forms = forms_of(source.parts[0])
        if forms is None or not isinstance(source.parts[0], BatchSource):
            return forms
        return Forms(form_of(tuple(map(torch.from_numpy, source.rows(no_rows)))), forms.loader)
    if not isinstance(source, ArraySource) or is_lazy(source):
        return None
    try:
        loader = _of_arrays(source, no_rows)
    except DataError, TypeError:  # torch lacks some of NumPy's dtypes.
        return None
    converted = tuple(map(torch.from_numpy, source.rows(no_rows)))
    return Forms(form_of(converted, with_sizes=True), form_of(loader, with_sizes=True))
