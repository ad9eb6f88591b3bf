"""Undo what foreign code does to a module apart from the values of its parameters and buffers.

Everything that the module can reach is recorded: layers, hooks, attributes, containers, configuration objects
and random generators. A change is undone in place, so that other references to an object stay valid.
"""

from __future__ import annotations

import io
import logging
import pickle
import random
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from enum import Enum
from functools import cached_property, partial
from itertools import chain
from operator import eq, is_, methodcaller
from types import (
    BuiltinFunctionType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils import _pytree as pytree

from hpc_fl.core.packed import inner_tensors
from hpc_fl.core.slots import named_tensors
from hpc_fl.models.deferred.tensor import DeferredTensor, own_attributes
from hpc_fl.models.state.preserve import digest, digest_in_place

SCALARS: Final = (bool, int, float, str, type(None))
_IMMUTABLE: Final = (
    int, float, complex, str, bytes, type(None), Enum, range, np.generic, torch.dtype, torch.device,
)  # fmt: skip
_OF_THE_PROGRAM: Final = (
    type, ModuleType, FunctionType, BuiltinFunctionType, weakref.ref, logging.Logger, random.SystemRandom,
)  # fmt: skip
"""Objects that a model may refer to, but that are not its state."""
_RESOURCES: Final = (io.IOBase, threading.Thread, type(threading.Lock()), type(threading.RLock()))
"""An object that holds one of these, such as a queue or a log writer, is shared with other code."""
_TENSOR_HOOKS: Final = ("_backward_hooks", "_post_accumulate_grad_hooks")
_LIGHT_BYTES: Final = 32 << 20
"""A light record copies no larger tensor or array."""
_DOWNLOADED_BYTES: Final = 64 << 10
"""A larger tensor on a GPU is summarised there."""
_TABLE_ROWS: Final = 64
"""A longer container of plain containers, such as a graph's adjacency sets, is compared in one operation."""
UNSET: Final = object()
"""The value of an attribute or entry that does not exist."""


class Place(NamedTuple):
    """An attribute or entry ``key`` of the object at ``path``, or without a key that object's content."""

    path: str
    key: Any = None

    def __str__(self) -> str:
        parts = self.path.split(".")
        if isinstance(self.key, str):
            parts.append(self.key)
        return ".".join(part for part in parts if part not in ("", "_parameters", "_buffers", "_modules"))

    def attribute(self, layer: str) -> str:
        """Return the full name of the attribute of ``layer`` that is this place, or that holds it."""
        name = str(self).removeprefix(layer).lstrip(".").partition(".")[0]
        return f"{layer}.{name}".strip(".")

    @property
    def is_freezing(self) -> bool:
        """Whether the place is a tensor's ``requires_grad``."""
        return bool(self.key == "requires_grad")


class Change(NamedTuple):
    """The present value of a place, and the name of the layer that holds it."""

    value: Any
    layer: str


class _Dictionary(NamedTuple):
    layer: str
    live: dict[Any, Any]
    saved: dict[Any, Any]


class _Slot(NamedTuple):
    """A value that is no entry of a dictionary. Without ``write``, a change cannot be undone."""

    layer: str
    read: Callable[[], Any]
    write: Callable[[Any], object] | None
    equal: Callable[[Any, Any], bool]
    saved: Any


class ObjectState:
    """A record of the Python objects in a module, to which :meth:`restore` returns them.

    A lazy layer is left out, because it cannot be taken back to before its first call.

    Args:
        module: The module.
        light: Whether to record only what ``forward`` keeps, at little cost. That leaves out the layers'
            modes, the objects behind hooks, large arrays, and which tensor a parameter or buffer is.
        copies_all: Whether a light record includes large tensors and arrays.

    Attributes:
        objects: The recorded objects by their ids. It keeps them alive, so that no address is used twice.
    """

    def __init__(self, module: nn.Module, *, light: bool = False, copies_all: bool = False) -> None:
        self._is_light = light
        self._copies_all = copies_all or not light
        self._registered: dict[int, Tensor] = {}
        for tensor in named_tensors(module).values():
            self._registered.update({id(part): part for part in (tensor, *inner_tensors(tensor))})
        self._dictionaries: dict[str, _Dictionary] = {}
        self._slots: dict[Place, _Slot] = {}

        layers = dict(module.named_modules())
        self._layers = set(map(id, layers.values()))
        self.objects: dict[int, object] = {id(layer): layer for layer in layers.values()}
        for name, layer in layers.items():
            if not any(map(is_lazy, (*layer._parameters.values(), *layer._buffers.values()))):
                self._layer = name
                self._record_all(self._record_object(layer, name))
        self._join_dictionaries()

    def _join_dictionaries(self) -> None:
        """Line up the dictionaries' contents, so that a few calls can show that none has changed."""
        entries = self._dictionaries.values()
        self._empty = [live for _, live, saved in entries if not saved]
        self._filled = [live for _, live, saved in entries if saved]
        self._lengths, self._contents = _contents_of([saved for _, _, saved in entries if saved])

    def _changed_dictionaries(self) -> Iterator[tuple[str, _Dictionary]]:
        lengths, contents = _contents_of(self._filled)
        if any(self._empty) or lengths != self._lengths or not _same_elements(contents, self._contents):
            for path, entry in self._dictionaries.items():
                if not _same_items(entry.live, entry.saved):
                    yield path, entry

    def extension(self, values: list[object]) -> ObjectState:
        """Return a record of only those objects in ``values`` that this record lacks, under ``.index``."""
        record = copy(self)
        record._dictionaries = {}
        record._slots = {}
        record.objects = dict(self.objects)
        record._layer = ""
        record._record_all(_below("", enumerate(values)))
        record._join_dictionaries()
        return record

    def changes(self) -> dict[Place, Change]:
        """Return the places that have another value than in the record."""
        changes = {}
        for path, (layer, live, saved) in self._changed_dictionaries():
            for key in saved | live:
                value = live.get(key, UNSET)
                before = saved.get(key, UNSET)
                if not _same_value(value, before) and not self._ignores(path, key, before):
                    changes[Place(path, key)] = Change(value, layer)
        for place, slot in self._slots.items():
            value = slot.read()
            if not slot.equal(value, slot.saved):
                changes[place] = Change(value, slot.layer)
        return changes

    def restore(self, keep: Collection[Place] = ()) -> list[Place]:
        """Undo the changes since the record but those in ``keep``, and return the ones that cannot be."""
        for path, (_, live, saved) in self._changed_dictionaries():
            restored = dict(saved)
            for key in saved | live:
                if Place(path, key) in keep or self._ignores(path, key, saved.get(key)):
                    _set_item(restored, key, live.get(key, UNSET))
            _refill(live, restored)

        unrestored = []
        for place, slot in self._slots.items():
            if place in keep or slot.equal(slot.read(), slot.saved):
                continue
            if slot.write is None:
                unrestored.append(place)
            else:
                slot.write(slot.saved)
        return unrestored

    def assign(self, place: Place, value: object) -> None:
        """Give a place a value that :meth:`changes` has returned, unless the module lacks that place now."""
        if (slot := self._slots.get(place)) is not None and slot.write is not None:
            slot.write(value)
        elif slot is None and place.path in self._dictionaries:
            _set_item(self._dictionaries[place.path].live, place.key, value)

    def differing(self, first: Mapping[Place, Change], second: Mapping[Place, Change]) -> set[Place]:
        """Return the places in which two results of :meth:`changes` differ."""
        places = first.keys() ^ second.keys()
        for place in first.keys() & second.keys():
            equal = self._slots[place].equal if place in self._slots else _same_value
            if not equal(first[place].value, second[place].value):
                places.add(place)
        return places

    def irreversible(self, places: Iterable[Place]) -> list[Place]:
        """Return those of the changed ``places`` that :meth:`restore` cannot undo."""
        return [place for place in places if place in self._slots and self._slots[place].write is None]

    def lacks(self, place: Place) -> bool:
        """Return whether a changed place is an attribute or entry that did not exist at the record."""
        return place not in self._slots and place.key not in self._dictionaries[place.path].saved

    def layer_of(self, place: Place) -> str:
        """Return the name of the layer that holds a place."""
        holder = self._slots.get(place) or self._dictionaries.get(place.path)
        return "" if holder is None else holder.layer

    def holds_layer(self, value: object) -> bool:
        """Return whether a value that :meth:`changes` has returned refers to one of the module's layers."""
        return any(id(held) in self._layers for held in self._reachable(value))

    def holds_memory(self, address: int) -> bool:
        """Return whether a recorded tensor's storage or a recorded array begins at ``address``."""
        return address in self._recorded_memory

    @cached_property
    def _recorded_memory(self) -> set[int]:
        recorded = self.objects.values()
        tensors = {storage_address(held) for held in recorded if isinstance(held, Tensor)}
        arrays = {held.ctypes.data for held in recorded if isinstance(held, np.ndarray)}
        return tensors | arrays | self._registered_memory

    def new_objects(self, value: object) -> Iterator[object]:
        """Yield the mutable objects in a value that the module did not hold at the record."""
        return (held for held in self._reachable(value) if id(held) not in self.objects)

    def _reachable(self, value: object) -> Iterator[object]:
        """Yield the mutable objects in a value, nearest first, without looking into those of the record."""
        visited: dict[int, object] = {}
        pending: deque[Any] = deque([value])
        while pending:
            obj = pending.popleft()
            if id(obj) in visited or issubclass(type(obj), _IMMUTABLE + _OF_THE_PROGRAM):
                continue
            visited[id(obj)] = obj
            yield obj
            if id(obj) not in self.objects:
                with suppress(Exception):  # An object that refuses to be read holds nothing.
                    if isinstance(obj, dict | list | tuple | deque | set):
                        pending += obj.values() if isinstance(obj, dict) else obj
                    pending += vars(obj).values()

    def _ignores(self, path: str, key: object, saved: object) -> bool:
        if not self._is_light:
            return False
        is_mode = key == "training" and path == self._dictionaries[path].layer
        return is_mode or (id(saved) in self._registered and path.endswith(("._parameters", "._buffers")))

    def _record_all(self, objects: Iterable[tuple[str, object]]) -> None:
        """Record objects, given with their paths, and everything that they hold, apart from layers."""
        pending = list(objects)
        while pending:
            path, obj = pending.pop()
            if id(obj) in self.objects:
                continue
            with suppress(Exception):  # An object that refuses to be read is left as it is.
                if not isinstance(obj, _IMMUTABLE + _OF_THE_PROGRAM):
                    self.objects[id(obj)] = obj
                    pending += self._record(obj, path)

    def _watch(
        self,
        place: Place,
        read: Callable[[], Any],
        write: Callable[[Any], object] | None,
        equal: Callable[[Any, Any], bool] = is_,
    ) -> None:
        saved = read()
        if equal(read(), saved):  # A value that changes by itself is no state of the module.
            self._slots[place] = _Slot(self._layer, read, write, equal, saved)

    def _watch_attribute(self, obj: object, path: str, name: str) -> None:
        self._watch(Place(path, name), partial(getattr, obj, name), partial(setattr, obj, name))

    def _record(self, obj: Any, path: str) -> Iterable[tuple[str, object]]:
        """Note how to restore one object, and return the objects that it holds, with their paths."""
        if isinstance(obj, dict):
            self._dictionaries[path] = _Dictionary(self._layer, obj, dict(obj))
            items = [
                *(() if self._records_table(obj, path) else obj.items()),
                ("__dict__", getattr(obj, "__dict__", None)),
            ]
            return () if self._is_light and path.endswith("_hooks") else _below(path, items)
        if isinstance(obj, list | deque | set | bytearray):
            self._watch(Place(path), partial(list, obj), partial(_refill, obj), _same_elements)
            return () if self._records_table(obj, path) else _below(path, enumerate(obj))
        if isinstance(obj, tuple | frozenset):  # A subclass may have no length, as e3nn's Irrep has none.
            is_table = type(obj) is tuple and self._records_table(obj, path)
            return () if is_table else _below(path, enumerate(iter(obj)))
        if isinstance(obj, MethodType | partial):
            bound = (obj.__self__,) if isinstance(obj, MethodType) else (obj.func, obj.args, obj.keywords)
            return () if self._is_light else _below(path, enumerate(bound))
        if isinstance(obj, Tensor):
            return self._record_tensor(obj, path)
        return self._record_object(obj, path)

    def _records_table(self, container: Any, path: str) -> bool:
        """Record a long container's contents in one slot, if they are only scalars and their containers."""
        rows = _rows_of(container) if len(container) > _TABLE_ROWS else None
        if rows is None:
            return False
        copies = [row.copy() for row in rows]

        def read() -> dict[int, Any]:
            with suppress(Exception):  # A row may hold a tensor by now.
                if rows == copies:
                    return {}
            pairs = enumerate(zip(rows, copies, strict=True))
            return {index: row.copy() for index, (row, saved) in pairs if not _same_row(row, saved)}

        def write(changed: dict[int, Any]) -> None:
            for index in read() | changed:
                _refill(rows[index], changed.get(index, copies[index]))

        self._slots[Place(f"{path}.rows")] = _Slot(self._layer, read, write, _same_rows, {})
        return True

    @cached_property
    def _registered_memory(self) -> set[int]:
        return set(map(storage_address, self._registered.values())) - {0}

    def _record_tensor(self, tensor: Tensor, path: str) -> Iterable[tuple[str, object]]:
        for name in _TENSOR_HOOKS:
            write = partial(_write_hooks, tensor, name)
            self._watch(Place(path, name), partial(_read_hooks, tensor, name), write, _same_items)
        if tensor.is_leaf and not tensor.is_inference():
            self._watch_attribute(tensor, path, "requires_grad")
            # A view of a weight changes with the weight, which is not this record's to restore.
            if id(tensor) not in self._registered and storage_address(tensor) not in self._registered_memory:
                self._record_values(tensor, path)
        if not (self._is_light and _is_ours(tensor)):
            return [(path, vars(tensor))]
        # A deferred weight may stand for a quantised one, whose layer takes over its attributes.
        attributes = own_attributes(tensor) if isinstance(tensor, DeferredTensor) else {}
        for name in attributes:
            read = partial(getattr, tensor, name, UNSET)  # A loan replaces the tensor's dictionary.
            self._watch(Place(path, name), read, partial(setattr, tensor, name))
        return _below(path, attributes.items())

    def _record_values(self, tensor: Tensor, path: str) -> None:
        """Record a tensor that is neither a parameter nor a buffer, such as a mask in a plain attribute."""
        memory = tensor.data

        def write(values: Tensor) -> None:
            tensor.data = memory.copy_(values)

        self._watch_attribute(tensor, path, "grad")
        nbytes = tensor.numel() * tensor.element_size()
        if nbytes > _LIGHT_BYTES and not self._copies_all:
            self._watch(Place(path), lambda: tensor._version, None, eq)
            return
        summarise = digest_in_place if nbytes > _DOWNLOADED_BYTES else digest
        summary = summarise(tensor)
        saved = tensor.detach().to("cpu", copy=True)

        def read() -> Tensor:
            return saved if summarise(tensor) == summary else tensor.detach().to("cpu", copy=True)

        self._slots[Place(path)] = _Slot(self._layer, read, write, _same_tensor, saved)
        self._watch(Place(path, "device"), lambda: tensor.device, lambda _: write(tensor.data), eq)

    def _record_object(self, obj: object, path: str) -> Iterable[tuple[str, object]]:
        """Like :meth:`_record`, for an object that is neither a container nor a tensor."""
        if isinstance(obj, np.ndarray):
            if obj.flags.writeable and (self._copies_all or obj.nbytes <= _LIGHT_BYTES):
                saved = obj.copy()

                def read() -> object:
                    return saved if _same_bytes(obj, saved) else obj.copy()

                self._slots[Place(path)] = _Slot(
                    self._layer, read, partial(np.copyto, obj), _same_bytes, saved
                )
            return ()
        if obj is torch.default_generator or obj is np.random.mtrand._rand:  # The run seeds these.
            return ()
        if (accessors := _generator_accessors(obj)) is not None:
            self._watch(Place(path), *accessors, eq)
            return ()

        attributes = getattr(obj, "__dict__", None)
        kind = type(obj)
        if not isinstance(obj, nn.Module) and (
            kind.__module__.startswith("torch._")  # such as the caches of torch.compile
            or (self._is_light and _is_ours(obj))
            or any(isinstance(value, _RESOURCES) for value in (obj, *(attributes or {}).values()))
        ):
            return ()

        slots = {
            name: slot
            for base in kind.__mro__
            if "__slots__" in vars(base)
            for name, slot in vars(base).items()
            if isinstance(slot, MemberDescriptorType)
        }
        if attributes is None and not slots:  # A change to such an object can be noticed, but not undone.
            if not self._is_light or isinstance(obj, Iterator):
                self._watch(Place(path, kind.__name__), partial(_fingerprint, obj), None, eq)
            return ()
        self._watch_attribute(obj, path, "__class__")
        for name, slot in slots.items():
            self._watch(Place(path, name), partial(_read_slot, slot, obj), partial(_write_slot, slot, obj))
        in_slots = [(name, _read_slot(slot, obj)) for name, slot in slots.items()]
        return [(path, attributes), *_below(path, in_slots)]


def _below(path: str, items: Iterable[tuple[object, object]]) -> list[tuple[str, object]]:
    """Pair the values that can change with their paths."""
    mutable = ((key, value) for key, value in items if type(value) not in SCALARS and value is not UNSET)
    return [(f"{path}.{key!r}".replace("'", ""), value) for key, value in mutable]


def _is_ours(obj: object) -> bool:
    return type(obj).__module__.startswith("hpc_fl.")


def _same_value(first: object, second: object) -> bool:
    has_value = type(first) in SCALARS or type(first) is torch.device
    return first is second or (has_value and type(first) is type(second) and first == second)


def _same_elements(first: Collection[object], second: Collection[object]) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))


def _same_items(first: dict[Any, Any], second: dict[Any, Any]) -> bool:
    if not (first or second):
        return True
    return _same_elements(first, second) and all(map(is_, first.values(), second.values()))


def _contents_of(dictionaries: list[dict[Any, Any]]) -> tuple[list[int], list[object]]:
    """Return the dictionaries' lengths, and all their keys followed by all their values."""
    keys_and_values = chain(dictionaries, map(methodcaller("values"), dictionaries))
    return list(map(len, dictionaries)), list(chain.from_iterable(keys_and_values))


def _same_bytes(first: np.ndarray[Any, Any], second: np.ndarray[Any, Any]) -> bool:
    return first is second or first.tobytes() == second.tobytes()


def _same_tensor(first: Tensor, second: Tensor) -> bool:
    return first is second or digest(first) == digest(second)


def _same_row(first: Any, second: Any) -> bool:
    if isinstance(first, set):
        return bool(first == second)
    return _same_items(first, second) if isinstance(first, dict) else _same_elements(first, second)


def _same_rows(first: dict[int, Any], second: dict[int, Any]) -> bool:
    return first.keys() == second.keys() and all(_same_row(first[index], second[index]) for index in first)


def _rows_of(container: Any) -> list[Any] | None:
    """Return the lists, sets and dictionaries in a container, or None if it holds other mutable objects."""
    rows: dict[int, Any] = {}
    level = [container]
    while level:
        values = list(chain.from_iterable(row.values() if isinstance(row, dict) else row for row in level))
        kinds = {kind for kind in set(map(type, values)) if not issubclass(kind, _IMMUTABLE)}
        if not kinds <= {list, set, dict, defaultdict, tuple, frozenset}:
            return None
        if not kinds:
            break
        level = [value for value in values if type(value) in kinds and id(value) not in rows]
        rows.update({id(row): row for row in level if type(row) not in (tuple, frozenset)})
    return list(rows.values())


def storage_address(tensor: Tensor) -> int:
    """Return the address of a plain tensor's storage, and 0 for any other."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    with suppress(RuntimeError):
        return tensor.untyped_storage().data_ptr() if is_plain else 0
    return 0


def _set_item(items: dict[Any, Any], key: object, value: object) -> None:
    if value is UNSET:
        items.pop(key, None)
    else:
        items[key] = value


def _refill(container: Any, content: Iterable[Any]) -> None:
    container.clear()
    (container.update if isinstance(container, dict | set) else container.extend)(content)


def _read_hooks(tensor: Tensor, name: str) -> dict[int, Any]:
    return dict(getattr(tensor, name) or ())


def _write_hooks(tensor: Tensor, name: str, hooks: dict[int, Any]) -> None:
    if (live := getattr(tensor, name)) is not None:
        _refill(live, hooks)


def _read_slot(slot: Any, obj: object) -> object:
    with suppress(AttributeError):
        return slot.__get__(obj)
    return UNSET


def _write_slot(slot: Any, obj: object, value: object) -> None:
    if value is UNSET:
        slot.__delete__(obj)
    else:
        slot.__set__(obj, value)


def _generator_accessors(obj: object) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return the functions that read and write a random generator's state as plain values."""
    as_lists = partial(pytree.tree_map_only, np.ndarray, np.ndarray.tolist)
    match obj:
        case torch.Generator():
            return (
                lambda: obj.get_state().numpy().tobytes().hex(),
                lambda state: obj.set_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8)),
            )
        case random.Random():
            return obj.getstate, obj.setstate
        case np.random.RandomState():
            return lambda: as_lists(obj.get_state(legacy=False)), obj.set_state
        case np.random.Generator():
            return lambda: as_lists(obj.bit_generator.state), partial(setattr, obj.bit_generator, "state")
    return None


def _fingerprint(obj: Any) -> object:
    """Summarise an object that cannot be looked into, such as an iterator. None if nothing can."""
    if isinstance(obj, GeneratorType):
        # A generator's position and variables. A finished one has no frame.
        return obj.gi_frame and (obj.gi_frame.f_lasti, repr(obj.gi_frame.f_locals))
    with suppress(Exception):
        return pickle.dumps(obj)
    return repr(obj) if isinstance(obj, Iterator) else None  # That of itertools.count shows its position.
