"""Copy the tensors in a layer's arguments and outputs to another of the model's devices."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from operator import is_
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn


class Copy(NamedTuple):
    """A tensor's copy on another device, and the versions that both had when it was made."""

    original: Tensor
    moved: Tensor
    original_version: int
    moved_version: int

    @classmethod
    def to(cls, tensor: Tensor, device: torch.device) -> Copy:
        """Copy ``tensor`` to ``device``."""
        if torch.is_inference_mode_enabled():
            # An inference tensor has no version, which would hide a write to the copy.
            with torch.inference_mode(False), torch.no_grad():
                moved = tensor.to(device)
        else:
            moved = tensor.to(device)
        return cls(tensor, moved, _version(tensor), _version(moved))

    @property
    def is_current(self) -> bool:
        """Whether it is certain that neither tensor has been written since the copy was made."""
        if self.original.is_inference():
            return False
        return _version(self.original) == self.original_version and _version(self.moved) == self.moved_version

    def write_back(self) -> None:
        """Repeat in the original what was written to the copy in place, as the unsplit model would have."""
        if _version(self.moved) != self.moved_version:
            self.original.copy_(self.moved)


def is_elsewhere(tensor: Tensor, device: torch.device, devices: tuple[torch.device, ...]) -> bool:
    """Return whether ``tensor`` is on another of ``devices``. A scalar on the CPU works with any device."""
    place = tensor.device
    return place != device and place in devices and (place.type != "cpu" or tensor.dim() > 0)


def map_tuples(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply ``function`` to what is in nested tuples. A tuple in which nothing changes is not rebuilt."""
    if not isinstance(value, tuple):
        return function(value)
    entries = [map_tuples(function, entry) for entry in value]
    if all(map(is_, entries, value)):
        return value
    make = getattr(type(value), "_make", type(value))  # A namedtuple takes a sequence only in _make.
    return make(entries)


def map_outputs(move: Callable[[Tensor], Tensor], outputs: Any) -> Any:
    """Apply ``move`` to the tensors in containers, and to an object's own, in copies of what changes."""

    def map_one(value: Any) -> Any:
        if isinstance(value, Tensor):
            return move(value)
        if isinstance(value, list | dict):
            entries = dict(enumerate(value) if isinstance(value, list) else value.items())
        elif isinstance(value, nn.Module):
            return value
        else:
            entries = _tensor_attributes(value)
        mapped = {key: map_tuples(map_one, entry) for key, entry in entries.items()}
        changed = {key: entry for key, entry in mapped.items() if entry is not entries[key]}
        if not changed:
            return value
        rebuilt = copy(value)
        target: Any = rebuilt if isinstance(value, list | dict) else vars(rebuilt)
        for key, entry in changed.items():
            target[key] = entry
        return rebuilt

    return map_tuples(map_one, outputs)


class ArgumentInspector:
    """Tells whether an argument that cannot be copied may give a layer a tensor of another device.

    A layer may write to a list, a dictionary or an object, so it must get the caller's own.

    Args:
        devices: The devices of the model.
    """

    def __init__(self, devices: tuple[torch.device, ...]) -> None:
        self._devices = devices
        # An object that reached the first layer empty is filled by the layers, as a key-value cache is. Each
        # finds its own tensors there, on its own device.
        self._arrived_empty = WeakValueDictionary[int, Any]()

    def spans(self, value: Any, device: torch.device) -> bool:
        """Return whether ``value`` may give a layer on ``device`` a tensor of another device."""
        if isinstance(value, Tensor):
            return is_elsewhere(value, device, self._devices)
        if isinstance(value, list | tuple):
            return any(self.spans(entry, device) for entry in value)
        if isinstance(value, Mapping):
            return any(self.spans(entry, device) for entry in value.values())
        if not hasattr(value, "__dict__"):
            return False
        if id(value) in self._arrived_empty:
            return self.spans(_tensor_attributes(value), device)

        tensors = [tensor for tensor in _tensors_within(value) if tensor.device in self._devices]
        if not tensors:
            with suppress(TypeError):  # Not every object allows a weak reference.
                self._arrived_empty[id(value)] = value
        return self.spans(tensors, device)


def _tensors_within(root: object) -> Iterator[Tensor]:
    """Yield the tensors in an object's attributes and containers, however deep."""
    seen = set[int]()
    pending = [root]
    while pending:
        value = pending.pop()
        if id(value) in seen or isinstance(value, type | ModuleType):
            continue
        seen.add(id(value))
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            pending += value
        else:
            pending += (value if isinstance(value, dict) else getattr(value, "__dict__", {})).values()


def _tensor_attributes(value: object) -> dict[Any, Any]:
    attributes = getattr(value, "__dict__", {})
    return {name: attribute for name, attribute in attributes.items() if isinstance(attribute, Tensor)}


def _version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version
