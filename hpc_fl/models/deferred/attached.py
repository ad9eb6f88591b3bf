"""Find the tensors that belong to a weight without being registered, such as a quantised weight's scales."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn

from hpc_fl.models.deferred.graph import Geometry
from hpc_fl.models.deferred.storage import DeferredStorage
from hpc_fl.models.deferred.tensor import DeferredTensor, plain_class


def moves_itself(tensor: object) -> bool:
    """Return whether ``tensor`` is a parameter whose class has its own ``to``, as quantised weights do."""
    return isinstance(tensor, nn.Parameter) and plain_class(tensor).to is not Tensor.to


@contextmanager
def with_attached(layer: nn.Module, weight: Tensor) -> Iterator[None]:
    """Let the tensors that are attached to one of a layer's weights follow what the block does to it.

    These are the tensors in the weight's attributes. If the weight moves itself, those in the layer's
    attributes count too, because bitsandbytes hands the scales of 8-bit weights over to the layer.
    """
    source = weight.device
    roots = [weight, layer] if moves_itself(weight) else [weight]
    aliases = [tensor for _, _, tensor in _entries(layer, roots) if _is_alias(tensor, weight)]
    yield
    for container, key, tensor in list(_entries(layer, roots)):
        if any(tensor is alias for alias in aliases):
            container[key] = weight.data
        elif tensor.device == source:
            container[key] = tensor.to(weight.device)


def _entries(layer: nn.Module, roots: list[Any]) -> Iterator[tuple[Any, Any, Tensor]]:
    """Yield each unregistered tensor in the attributes of ``roots``, after its container and its key."""
    seen = {id(buffer) for buffer in layer.buffers(recurse=False)}
    pending: list[Any] = [vars(root) for root in roots]
    while pending:
        container = pending.pop()
        for key, value in container.items() if isinstance(container, dict) else enumerate(container):
            # A reference to a layer or a parameter must stay one, and functions hold no part of a weight.
            if id(value) in seen or callable(value) or isinstance(value, nn.Parameter | DeferredStorage):
                continue
            if isinstance(value, Tensor):
                yield container, key, value
                continue
            seen.add(id(value))
            if isinstance(value, list | dict):
                pending.append(value)
            elif hasattr(value, "__dict__") and not isinstance(value, ModuleType):
                pending.append(vars(value))


def _is_alias(tensor: Tensor, weight: Tensor) -> bool:
    if not tensor.layout == weight.layout == torch.strided or Geometry.of(tensor) != Geometry.of(weight):
        return False
    return _storage_of(tensor) is _storage_of(weight)


def _storage_of(tensor: Tensor) -> object:
    return tensor.deferred_storage if isinstance(tensor, DeferredTensor) else tensor.untyped_storage()
