"""Copy arbitrary Python values into a form that ``==`` can compare, so that a later change shows."""

import itertools
import logging
import pickle
import random
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

Snapshot: TypeAlias = dict[str, Any]
"""Comparable copies of values, by a label that tells the user which value it is."""
CopyCache: TypeAlias = dict[tuple[int, int], tuple[Any, object]]
"""By an object's id and the depth: its copy, and the object, kept alive so that its id is not reused."""

_MAX_DEPTH: Final = 5
"""How many levels of a value are compared, as in ``self.config.rope["factor"]``."""
_MAX_LENGTH: Final = 10_000
"""Longer containers are compared by their length alone, so that a step does not walk a data set."""
_IMMUTABLE: Final = (int, str, bytes, type(None), Enum, torch.dtype, torch.device, range)
_OPAQUE: Final = (nn.Module, ModuleType, FunctionType, torch.SymInt, torch.fx.Proxy)
"""The types that are compared by identity, whatever their attributes."""
_HOOKS: Final = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


def differences(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the labels of the values that differ between two snapshots."""
    return [label for label in before | after if before.get(label) != after.get(label)]


@dataclass(frozen=True, eq=False)
class _Identity:
    """Compares an object by identity, and keeps it alive so that no other object gets its address."""

    value: object

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.value is self.value

    def __hash__(self) -> int:
        return id(self.value)


def _comparable_tensor(tensor: Tensor) -> tuple[_Identity, int]:
    """Every write in place raises a tensor's version. An inference tensor has none."""
    version = 0 if tensor.is_inference() else tensor._version
    return _Identity(tensor), version


def _comparable_array(array: np.ndarray[Any, Any]) -> object:
    if array.size > _MAX_LENGTH:
        return _Identity(array)
    return array.shape, array.tobytes()


_COPIERS: Final[tuple[tuple[Any, Callable[[Any], Any]], ...]] = (
    (float | complex, repr),  # NaN is unequal to itself.
    (nn.Parameter | weakref.ref | logging.Logger, lambda _: "ignored"),  # Placing replaces parameters.
    (Tensor, _comparable_tensor),
    (np.ndarray, _comparable_array),
    (np.generic | np.random.Generator | np.random.RandomState | np.random.BitGenerator, pickle.dumps),
    (torch.Generator, lambda generator: generator.get_state().tolist()),
    (random.SystemRandom, lambda _: object()),  # It has no state, and never repeats itself.
    (random.Random, random.Random.getstate),
    (itertools.count, repr),
)
"""Types, and the function that copies their values. The first match counts, so subclasses come first."""


def comparable(value: Any, cache: CopyCache | None = None, depth: int = _MAX_DEPTH) -> Any:
    """Return a copy of ``value`` that ``==`` can compare. With ``cache``, a shared object is copied once."""
    if isinstance(value, _IMMUTABLE):
        return type(value), value
    for types, copier in _COPIERS:
        if isinstance(value, types):
            return copier(value)
    if not depth or isinstance(value, _OPAQUE):
        return _Identity(value)

    if cache is None:
        cache = {}
    key = id(value), depth
    if key not in cache:
        header, members = _header_and_members(value)
        copied_members = [(name, comparable(member, cache, depth - 1)) for name, member in members]
        cache[key] = (header, copied_members), value
    copy, _ = cache[key]
    return copy


def _header_and_members(value: Any) -> tuple[Any, list[tuple[Any, Any]]]:
    """Return what identifies a container or an object apart from its members, and the members by name."""
    if isinstance(value, dict | list | tuple | deque | set | frozenset):
        header = type(value), len(value)
        if len(value) > _MAX_LENGTH:
            return header, []
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return header, list(items)
    if isinstance(value, MethodType):
        return value.__func__, [("self", value.__self__)]
    if isinstance(value, partial):
        return _Identity(value), [*enumerate(value.args), *value.keywords.items()]

    attributes = dict(getattr(value, "__dict__", {}))
    slots = getattr(type(value), "__slots__", None)
    if isinstance(slots, tuple):
        attributes |= {name: getattr(value, name, None) for name in slots}
    members = [
        (name, member) for name, member in attributes.items() if not str(name).startswith(("__", "_abc_"))
    ]
    # An instance with attributes equals any other of its class that has equal attributes.
    if members and not isinstance(value, type):
        return type(value), members
    return _Identity(value), members


def layer_structure(layer: nn.Module) -> tuple[Any, ...]:
    """Return a comparable record of the layer's identity, the kinds of its tensors, and its hooks."""
    attributes = vars(layer)
    tensors = (*attributes["_parameters"].items(), *attributes["_buffers"].items())
    tensor_kinds = [
        (name, tensor.dtype, tensor.shape, tensor.requires_grad)
        for name, tensor in tensors
        if tensor is not None
    ]
    hook_ids = [list(attributes[hooks]) for hooks in _HOOKS]
    return _Identity(layer), tensor_kinds, hook_ids
