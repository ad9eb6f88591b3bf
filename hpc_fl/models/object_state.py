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

from hpc_fl.core.slots import named_tensors
from hpc_fl.models.preserve import digest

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
        self._registered = set(map(id, named_tensors(module).values()))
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

    def _record(self, one: Any) -> Iterable[object]:
        """Note how to restore one object, and return the objects that it holds."""
        if isinstance(one, dict):
            saved = dict(one)
            self._undo.append(partial(_restore_items, one, saved))
            return *saved.values(), getattr(one, "__dict__", None)
        if isinstance(one, list | deque | set | bytearray):
            elements = list(one)
            self._undo.append(partial(_restore_elements, one, elements))
            return elements
        if isinstance(one, tuple | frozenset):  # A subclass may have no length, as e3nn's Irrep has none.
            return iter(one)
        if isinstance(one, MethodType | partial):
            return (one.__self__,) if isinstance(one, MethodType) else (one.func, one.args, one.keywords)
        if isinstance(one, Tensor):
            return self._record_tensor(one)
        return self._record_object(one)

    def _record_tensor(self, tensor: Tensor) -> Iterable[object]:
        hooks = {name: dict(getattr(tensor, name) or {}) for name in _TENSOR_HOOKS}
        self._undo.append(partial(_restore_hooks, tensor, hooks))
        if id(tensor) not in self._registered and tensor.is_leaf and not tensor.is_inference():
            saved = tensor.data, tensor.detach().to("cpu", copy=True), digest(tensor), tensor.requires_grad
            self._undo.append(partial(_restore_tensor, tensor, *saved))
        return (vars(tensor),)

    def _record_object(self, one: object) -> Iterable[object]:
        """Like :meth:`_record`, for an object that is neither a container nor a tensor."""
        if (undo := _value_restorer(one)) is not None:
            self._undo.append(undo)
            return ()
        attributes = getattr(one, "__dict__", None)
        kind = type(one)
        if not isinstance(one, nn.Module) and (
            kind.__module__.startswith("torch._")  # such as the caches of torch.compile
            or any(isinstance(value, _RESOURCES) for value in (one, *(attributes or {}).values()))
        ):
            return ()

        slots = {
            slot: _read_slot(slot, one)
            for base in kind.__mro__
            if "__slots__" in vars(base)
            for slot in vars(base).values()
            if isinstance(slot, MemberDescriptorType)
        }
        if attributes is None and not slots:  # A change to such an object can be noticed, but not undone.
            self._opaque.append((one, _fingerprint(one)))
            return ()
        self._undo.append(partial(_restore_object, one, kind, slots))
        return attributes, *(value for value in slots.values() if value is not _UNSET)


def _restore_items(live: dict[Any, Any], saved: dict[Any, Any]) -> None:
    if len(live) != len(saved) or (saved and not _same([*live, *live.values()], [*saved, *saved.values()])):
        live.clear()
        live.update(saved)


def _restore_elements(live: Any, saved: list[Any]) -> None:
    if len(live) != len(saved) or not _same(live, saved):
        live.clear()
        (live.update if isinstance(live, set) else live.extend)(saved)


def _same(ones: Iterable[object], others: Iterable[object]) -> bool:
    return all(map(is_, ones, others))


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


def _restore_object(one: object, kind: type, slots: dict[Any, object]) -> None:
    if type(one) is not kind:
        one.__class__ = kind
    for slot, value in slots.items():
        if value is not _UNSET:
            slot.__set__(one, value)
        elif _read_slot(slot, one) is not _UNSET:
            slot.__delete__(one)


def _read_slot(slot: Any, one: object) -> object:
    with suppress(AttributeError):
        return slot.__get__(one)
    return _UNSET


def _value_restorer(one: object) -> Callable[[], object] | None:
    """Return the function that gives an array or a random generator its present state again."""
    match one:
        case np.ndarray():
            return partial(np.copyto, one, one.copy()) if one.flags.writeable else lambda: None
        case torch.Generator():
            return partial(one.set_state, one.get_state())
        case random.Random():
            return partial(one.setstate, one.getstate())
        case np.random.RandomState():
            return partial(one.set_state, one.get_state())
        case np.random.Generator():
            return partial(setattr, one.bit_generator, "state", one.bit_generator.state)
    return None


def _fingerprint(one: Any) -> object:
    """Summarise an object that cannot be looked into, such as an iterator. None if nothing can."""
    if isinstance(one, GeneratorType):
        # A generator's position and variables. A finished one has no frame.
        return one.gi_frame and (one.gi_frame.f_lasti, repr(one.gi_frame.f_locals))
    with suppress(Exception):
        return pickle.dumps(one)
    return None
