"""Divide a model into the layers that stay whole on one device, in the order in which it registers them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.core.slots import named_tensors
from hpc_fl.errors import ModelError, few
from hpc_fl.models.compiled import uncompiled_name

_LISTS: Final = (nn.ModuleList, nn.Sequential)
_NESTED_BLOCK_SHARE: Final = 0.25
"""A block that has a list of its own is divided if it exceeds this share of a stage, as Swin's stages do."""


@dataclass(frozen=True)
class WholeLayer:
    """A submodule that is not divided, or a single tensor of one that is.

    Attributes:
        name: The name of the submodule or the tensor.
        tensors: The names of its parameters and buffers, without those that are tied to an earlier layer.
        activation_bytes: The bytes of the activations that it saves for the backward pass of a batch.
        output_bytes: The bytes of its largest output.
    """

    name: str
    tensors: tuple[str, ...]
    activation_bytes: int = 0
    output_bytes: int = 0


def whole_layers(module: nn.Module, stages: int, cuts: Sequence[str] = ()) -> list[WholeLayer]:
    """Return the layers that have tensors of their own, and those that ``cuts`` names.

    Raises:
        ModelError: If a cut names no submodule.
    """
    unclaimed = {id(tensor): name for name, tensor in named_tensors(module).items()}
    wanted = [uncompiled_name(cut) for cut in cuts]
    layers = []
    for name, part in _parts(module, "", _bytes(module) / stages, wanted):
        tensors = [part] if isinstance(part, Tensor) else named_tensors(part).values()
        claimed = tuple(unclaimed.pop(id(tensor)) for tensor in tensors if id(tensor) in unclaimed)
        if claimed or any(_is_within(name, cut) for cut in wanted):
            layers.append(WholeLayer(name, claimed))
    return layers


def largest_layer_bytes(module: nn.Module, stages: int) -> int:
    """Return the bytes of the largest layer that stays whole."""
    tensors = named_tensors(module)
    largest = 0
    for layer in whole_layers(module, stages):
        largest = max(largest, sum(_bytes_of(tensors[name]) for name in layer.tensors))
    return largest


def ends_at_cuts(layers: Sequence[WholeLayer], cuts: Sequence[str]) -> tuple[int, ...]:
    """Return the index after each stage's last layer, where the later stages begin with the modules ``cuts``.

    Raises:
        ModelError: If a cut names no submodule, the model's first, or one that another cut names.
    """
    ends = set[int]()
    for cut in cuts:
        places = (at for at, layer in enumerate(layers) if _is_within(layer.name, uncompiled_name(cut)))
        place = next(places, 0)
        if place == 0 or place in ends:
            known = few([uncompiled_name(layer.name) for layer in layers[1:]])
            raise ModelError(
                f"parallel.cuts: no module {cut!r} can begin a later stage; name one like {known}"
            )
        ends.add(place)
    return *sorted(ends), len(layers)


def _parts(
    module: nn.Module, prefix: str, stage_bytes: float, cuts: Sequence[str]
) -> Iterator[tuple[str, nn.Module | Tensor]]:
    """Yield the parts of a module that is divided: its own tensors, and then those of each child."""
    for name, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
        yield prefix + name, tensor
    for key, child in module.named_children():
        name = prefix + key
        holds_cut = any(cut.startswith(f"{uncompiled_name(name)}.") for cut in cuts)
        if holds_cut or not _stays_whole(child, module, stage_bytes):
            yield from _parts(child, f"{name}.", stage_bytes, cuts)
        else:
            yield name, child


def _stays_whole(child: nn.Module, parent: nn.Module, stage_bytes: float) -> bool:
    """Return whether ``child`` is a single layer, or a block in a list of them that a stage can hold."""
    if isinstance(child, nn.ModuleList | nn.ModuleDict | nn.ParameterList | nn.ParameterDict):
        return False
    if not any(map(_bytes, child.children())):
        return True
    if not isinstance(parent, _LISTS):
        return False
    has_list = any(isinstance(part, _LISTS) for part in child.modules())
    return _bytes(child) <= stage_bytes * (_NESTED_BLOCK_SHARE if has_list else 1)


def _is_within(name: str, module_name: str) -> bool:
    return f"{uncompiled_name(name)}.".startswith(f"{module_name}.")


def _bytes(module: nn.Module) -> int:
    return sum(map(_bytes_of, named_tensors(module).values()))


def _bytes_of(tensor: Tensor) -> int:
    return 0 if is_lazy(tensor) else tensor.numel() * tensor.element_size()
