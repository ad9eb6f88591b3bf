"""Keep ``model.to(gpu)`` from gathering a split model, or a copy of it, on one GPU.

Training loops and frameworks make that call as a matter of course. At the end of every run,
:func:`remove_hooks` takes these pins and any other hooks of a split off the model.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from hpc_fl.core.slots import named_tensors

HANDLES: Final = "_hpc_fl_split_hooks"
"""The attribute with a module's hook handles. A copy of the module gets handles for its own hooks."""
DEVICE_MAP: Final = "hf_device_map"
"""The attribute by which transformers and Accelerate know that they must not move or replicate a model."""


def pin_layers(module: nn.Module, layers: Iterable[nn.Module], places: Mapping[str, torch.device]) -> None:
    """Make a move of any of ``layers`` to one of the model's GPUs put each tensor on its own device.

    Args:
        module: The model.
        layers: The modules in it that may be moved.
        places: The device of each of the model's tensors, by name.
    """
    gpus = frozenset(device for device in places.values() if device.type == "cuda")
    devices = {id(tensor): places.get(name) for name, tensor in named_tensors(module).items()}
    for layer in layers:
        layer_places = {name: devices[id(tensor)] for name, tensor in named_tensors(layer).items()}
        vars(layer)["_apply"] = _PinnedApply(layer, layer_places, gpus)


def unpin_layer(layer: nn.Module) -> None:
    """Undo :func:`pin_layers` for one layer, or for its copy."""
    if isinstance(vars(layer).get("_apply"), _PinnedApply):
        del vars(layer)["_apply"]


class _PinnedApply:
    """The ``_apply`` of one layer. The reference is weak, so that a dropped copy is freed at once."""

    def __init__(
        self, layer: nn.Module, places: Mapping[str, torch.device | None], gpus: frozenset[torch.device]
    ) -> None:
        self._layer: Callable[[], Any] = weakref.ref(layer)
        self._places = places
        self._gpus = gpus

    def __reduce__(self) -> tuple[Any, ...]:
        return _PinnedApply, (self._layer(), self._places, self._gpus)

    def __call__(self, convert: Callable[[Tensor], Tensor], recurse: bool = True) -> Any:
        layer = self._layer()
        devices = {}
        for name, tensor in named_tensors(layer).items():
            devices[id(tensor)] = self._places.get(name)
            if tensor.is_leaf:
                devices[id(tensor.grad)] = self._places.get(name)

        def convert_in_place(tensor: Tensor) -> Tensor:
            device = devices.get(id(tensor))
            if device is not None:
                wanted = convert(tensor.new_empty((0,) * max(1, tensor.dim())))
                if wanted.device != device and wanted.device in self._gpus:
                    return tensor.to(device, wanted.dtype)
            return convert(tensor)

        return type(layer)._apply(layer, convert_in_place, recurse)


def remove_hooks(module: nn.Module) -> None:
    """Remove the hooks and attributes that a split without a trace has added to a module or its original."""
    for layer in module.modules():
        if (handles := vars(layer).pop(HANDLES, None)) is not None:
            vars(layer).pop(DEVICE_MAP, None)
            unpin_layer(layer)
            for handle in handles:
                handle.remove()
