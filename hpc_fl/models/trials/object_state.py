"""Undo what foreign code does to a module apart from the values of its parameters and buffers.

Everything that the module can reach is recorded: layers, hooks, attributes, containers, configuration objects
and random generators. A change is undone in place, so that other references to an object stay valid.
"""

import io
import logging
import pickle
import random
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from functools import partial
from operator import is_
from types import (
    BuiltinFunctionType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.core.packed import inner_tensors
from hpc_fl.core.slots import named_tensors
from hpc_fl.models.trials.preserve import digest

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
_UNSET: Final = object()


class ObjectState:
    """A record of the Python objects in a module, to which :meth:`restore` returns them."""

    def __init__(self, module: nn.Module) -> None:
        self._registered: set[int] = set()
        for tensor in named_tensors(module).values():
            self._registered.update(map(id, (tensor, *inner_tensors(tensor))))
        self._undo: list[Callable[[], object]] = []
        self._opaque: list[tuple[object, object]] = []
        seen: dict[int, object] = {}  # It keeps the objects alive, so that no address is used twice.
        pending: list[object] = [module]
        while pending:
            obj = pending.pop()
            if id(obj) in seen:
                continue
            with suppress(Exception):  # An object that refuses to be read is left as it is.
                if not isinstance(obj, _IMMUTABLE + _OF_THE_PROGRAM):
                    seen[id(obj)] = obj
                    pending += self._record(obj)

    def restore(self) -> list[str]:
        """Undo the changes since the record, and return the types of the objects whose change remains."""
        for undo in self._undo:
            undo()
        return [type(obj).__name__ for obj, before in self._opaque if _fingerprint(obj) != before]

    def _record(self, obj: Any) -> Iterable[object]:
        """Note how to restore one object, and return the objects that it holds."""
        if isinstance(obj, dict):
            saved = dict(obj)
            self._undo.append(partial(_restore_items, obj, saved))
            return *saved.values(), getattr(obj, "__dict__", None)
        if isinstance(obj, list | deque | set | bytearray):
            elements = list(obj)
            self._undo.append(partial(_restore_elements, obj, elements))
            return elements
        if isinstance(obj, tuple | frozenset):  # A subclass may have no length, as e3nn's Irrep has none.
            return iter(obj)
        if isinstance(obj, MethodType | partial):
            return (obj.__self__,) if isinstance(obj, MethodType) else (obj.func, obj.args, obj.keywords)
        if isinstance(obj, Tensor):
            return self._record_tensor(obj)
        return self._record_object(obj)

    def _record_tensor(self, tensor: Tensor) -> Iterable[object]:
        hooks = {name: dict(getattr(tensor, name) or {}) for name in _TENSOR_HOOKS}
        self._undo.append(partial(_restore_hooks, tensor, hooks))
        if id(tensor) not in self._registered and tensor.is_leaf and not tensor.is_inference():
            saved = tensor.data, tensor.detach().to("cpu", copy=True), digest(tensor), tensor.requires_grad
            self._undo.append(partial(_restore_tensor, tensor, *saved))
        return (vars(tensor),)

    def _record_object(self, obj: object) -> Iterable[object]:
        """Like :meth:`_record`, for an object that is neither a container nor a tensor."""
        if (undo := _value_restorer(obj)) is not None:
            self._undo.append(undo)
            return ()
        attributes = getattr(obj, "__dict__", None)
        kind = type(obj)
        if not isinstance(obj, nn.Module) and (
            kind.__module__.startswith("torch._")  # such as the caches of torch.compile
            or any(isinstance(value, _RESOURCES) for value in (obj, *(attributes or {}).values()))
        ):
            return ()

        slots = {
            slot: _read_slot(slot, obj)
            for base in kind.__mro__
            if "__slots__" in vars(base)
            for slot in vars(base).values()
            if isinstance(slot, MemberDescriptorType)
        }
        if attributes is None and not slots:  # A change to such an object can be noticed, but not undone.
            self._opaque.append((obj, _fingerprint(obj)))
            return ()
        self._undo.append(partial(_restore_object, obj, kind, slots))
        return attributes, *(value for value in slots.values() if value is not _UNSET)


def _restore_items(live: dict[Any, Any], saved: dict[Any, Any]) -> None:
    if len(live) != len(saved) or (saved and not _same([*live, *live.values()], [*saved, *saved.values()])):
        live.clear()
        live.update(saved)


def _restore_elements(live: Any, saved: list[Any]) -> None:
    if len(live) != len(saved) or not _same(live, saved):
        live.clear()
        (live.update if isinstance(live, set) else live.extend)(saved)


def _same(firsts: Iterable[object], seconds: Iterable[object]) -> bool:
    return all(map(is_, firsts, seconds))


def _restore_hooks(tensor: Tensor, hooks: dict[str, dict[int, Any]]) -> None:
    for name, saved in hooks.items():
        if (live := getattr(tensor, name)) is not None:
            _restore_items(live, saved)


def _restore_tensor(tensor: Tensor, memory: Tensor, values: Tensor, summary: object, trained: bool) -> None:
    """Restore a tensor that is neither a parameter nor a buffer, such as a mask in a plain attribute."""
    if digest(tensor) != summary or tensor.device != memory.device:
        tensor.data = memory.copy_(values)
    tensor.requires_grad_(trained)
    tensor.grad = None


def _restore_object(obj: object, kind: type, slots: dict[Any, object]) -> None:
    if type(obj) is not kind:
        obj.__class__ = kind
    for slot, value in slots.items():
        if value is not _UNSET:
            slot.__set__(obj, value)
        elif _read_slot(slot, obj) is not _UNSET:
            slot.__delete__(obj)


def _read_slot(slot: Any, obj: object) -> object:
    with suppress(AttributeError):
        return slot.__get__(obj)
    return _UNSET


def _value_restorer(obj: object) -> Callable[[], object] | None:
    """Return the function that gives an array or a random generator its present state again."""
    match obj:
        case np.ndarray():
            return partial(np.copyto, obj, obj.copy()) if obj.flags.writeable else lambda: None
        case torch.Generator():
            return partial(obj.set_state, obj.get_state())
        case random.Random():
            return partial(obj.setstate, obj.getstate())
        case np.random.RandomState():
            return partial(obj.set_state, obj.get_state())
        case np.random.Generator():
            return partial(setattr, obj.bit_generator, "state", obj.bit_generator.state)
    return None


def _fingerprint(obj: Any) -> object:
    """Summarise an object that cannot be looked into, such as an iterator. None if nothing can."""
    if isinstance(obj, GeneratorType):
        # A generator's position and variables. A finished one has no frame.
        return obj.gi_frame and (obj.gi_frame.f_lasti, repr(obj.gi_frame.f_locals))
    with suppress(Exception):
        return pickle.dumps(obj)
    return None
