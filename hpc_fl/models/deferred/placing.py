"""Give a module's tensors their values and devices, together with what is attached to them."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from hpc_fl.core.slots import Slot, named_tensors, replace_tensors
from hpc_fl.models.deferred.attached import moves_itself, with_attached
from hpc_fl.models.deferred.graph import CPU
from hpc_fl.models.deferred.tensor import materialize


@torch.no_grad()
def place_tensor(module: nn.Module, name: str, value: Tensor, device: torch.device) -> None:
    """Give the named parameter or buffer a ``value``, possibly deferred, on ``device``, in place."""
    tensor = Slot(module, name).tensor
    tensor.grad = None
    with with_attached(owner_of(module, name), tensor):
        if moves_itself(tensor):
            tensor.data = materialize(value)  # A deferred weight gets its class back, and so its ``to``.
            tensor.data = tensor.to(device)
        else:
            tensor.data = materialize(value).to(device)


def owner_of(module: nn.Module, name: str) -> nn.Module:
    """Return the layer that has registered the named tensor."""
    return module.get_submodule(name.rpartition(".")[0])


def move_attributes(layer: nn.Module, source: torch.device, target: torch.device) -> None:
    """Move the tensors in a layer's plain attributes, such as a cached mask."""
    attributes = vars(layer)
    for name, value in attributes.items():
        if isinstance(value, Tensor) and not isinstance(value, nn.Parameter) and value.device == source:
            attributes[name] = value.to(target)


def gather_on_host(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Make a split module one that can be called on the CPU, given its tensors' ``values`` there by name."""
    tensors = named_tensors(module)
    devices = {tensor.device for tensor in tensors.values() if tensor.is_cuda}
    replaced = {}
    for name, value in values.items():
        if moves_itself(tensors[name]):  # A new parameter would have neither its class nor its scales.
            place_tensor(module, name, value, CPU)
        else:
            replaced[name] = value
    replace_tensors(module, replaced)
    for layer in module.modules():
        for device in devices:
            move_attributes(layer, device, CPU)
