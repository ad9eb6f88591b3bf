"""Access a module's tensors by name, track which of them a rank trains, and detect changed constants."""

from __future__ import annotations

import weakref
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.core.packed import inner_tensors
from hpc_fl.errors import ModelError, few

LARGE_BUFFER: Final = 1 << 16
"""From this many bytes on, a buffer is built and placed like a parameter, as quantised weights need."""


class ModelShare(Protocol):
    """The part of a module that this rank trains when the other layers are on other ranks."""

    @property
    def ranks(self) -> int:
        """The number of ranks that share the module."""

    def holds(self, name: str) -> bool:
        """Return whether this rank trains the named parameter or buffer."""

    def together(self, x: Tensor) -> Tensor:
        """Return the sum of ``x`` over the ranks that share the module. Every rank must call this."""

    def gather(self) -> None:
        """Update this rank's copies of the tensors that other ranks train. Every rank must call this."""


class UnsplitShare:
    """The :class:`ModelShare` of a rank that trains the whole module alone."""

    ranks = 1

    def holds(self, name: str) -> bool:
        return True

    def together(self, x: Tensor) -> Tensor:
        return x

    def gather(self) -> None:
        return


class Slot:
    """A reference to a module's parameter or buffer by name, which stays valid if the tensor is replaced."""

    __slots__ = ("_key", "_registry", "name")

    def __init__(self, module: nn.Module, name: str) -> None:
        owner, _, self._key = name.rpartition(".")
        holder = module.get_submodule(owner)
        self.name = name
        self._registry: dict[str, Any] = (
            holder._parameters if self._key in holder._parameters else holder._buffers
        )

    @property
    def tensor(self) -> Tensor:
        tensor: Tensor = self._registry[self._key]
        return tensor

    @staticmethod
    def tensors(slots: Iterable[Slot]) -> list[Tensor]:
        """Return the tensors of many slots, without a call for each."""
        return [slot._registry[slot._key] for slot in slots]


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's parameters and buffers; a tied tensor appears once, under its first name."""
    return {**dict(module.named_parameters()), **dict(module.named_buffers())}


def named_weights(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and the large buffers, which a split stores only where it uses them."""
    buffers = ((name, buffer) for name, buffer in module.named_buffers() if not is_lazy(buffer))
    large = {
        name: buffer for name, buffer in buffers if buffer.numel() * buffer.element_size() >= LARGE_BUFFER
    }
    return {**dict(module.named_parameters()), **large}


def replace_tensors(module: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Replace parameters and buffers of ``module`` without copying data, keeping tied tensors tied.

    Args:
        module: The module to change.
        tensors: The new tensors by name. A plain tensor that replaces a parameter is wrapped in an
            ``nn.Parameter`` with the old parameter's ``requires_grad`` and gradient hooks.
    """
    replacements: dict[int, Tensor] = {}
    for name, tensor in tensors.items():
        old = Slot(module, name).tensor
        wrap = isinstance(old, nn.Parameter) and not isinstance(tensor, nn.Parameter)
        replacements[id(old)] = nn.Parameter(tensor, old.requires_grad) if wrap else tensor
        if wrap and old.requires_grad:
            for hook in (old._backward_hooks or {}).values():
                replacements[id(old)].register_hook(hook)  # type: ignore[no-untyped-call]

    for layer in module.modules():
        registries: tuple[dict[str, Any], ...] = layer._parameters, layer._buffers
        for registry in registries:
            registry |= {key: replacements[id(t)] for key, t in registry.items() if id(t) in replacements}
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase):
            _refresh_weight_list(layer)


def _refresh_weight_list(layer: nn.RNNBase) -> None:
    """Update an RNN's cached weight list; the RNN's own refresh would let cuDNN move the weights."""
    weights: list[Any] = [getattr(layer, name, None) for name in layer._flat_weights_names]
    layer._flat_weights = weights
    layer._flat_weight_refs = [None if weight is None else weakref.ref(weight) for weight in weights]


class ConstantBuffer:
    """A watcher that detects changes to a buffer that must stay constant.

    The tensor's version counter is checked first. If it has advanced, a checksum of the contents decides,
    because some modules rewrite the same values in every pass.
    """

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self._tensor = slot.tensor
        self._version = _version(slot.tensor)
        self._digest = checksum(slot.tensor)

    def is_touched(self) -> bool:
        """Return whether the buffer was written to or replaced since it was last found unchanged."""
        tensor = self.slot.tensor
        return tensor is not self._tensor or _version(tensor) != self._version

    def has_changed(self) -> bool:
        """Return whether the buffer's contents differ from those at construction."""
        tensor = self.slot.tensor
        if checksum(tensor) != self._digest:
            return True
        self._tensor = tensor
        self._version = _version(tensor)
        return False


def require_unchanged(constants: Sequence[ConstantBuffer], rules: Mapping[str, str]) -> None:
    """Raise ModelError if a constant buffer has changed, with the ``rules`` extended for all that have."""
    if not any(constant.is_touched() and constant.has_changed() for constant in constants):
        return
    changed = [constant.slot for constant in constants if constant.has_changed()]
    entries = [f"{slot.name}: {'mean' if slot.tensor.is_floating_point() else 'local'}" for slot in changed]
    names = [slot.name for slot in changed]
    entries += [f'"{pattern}": {rule}' for pattern, rule in rules.items() if pattern not in names]
    raise ModelError(
        f"buffer {few(names)} has changed, but it is treated as constant because no first pass has changed "
        "it. If it marks an initialisation, call the model once in the function that builds it. Otherwise "
        f"set 'training.buffers={{{', '.join(entries)}}}', or give FlatModel these rules. With the rule "
        "local in place of mean, each party keeps its own."
    )


def _version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def checksum(tensor: Tensor, previous: int = 0) -> int:
    """Return the CRC-32 of a tensor's bytes, continuing from the checksum of the ``previous`` tensors.

    The saved states of ``FedAvg`` and ``DiLoCo`` hold such values, so the formula must not change.
    """
    for inner in inner_tensors(tensor):
        previous = zlib.crc32(as_bytes(inner).cpu().numpy().data, previous)
    return previous


def as_bytes(tensor: Tensor) -> Tensor:
    """Return any tensor's bytes as a flat uint8 tensor: a view if it is contiguous, otherwise a copy."""
    whole = tensor.detach().resolve_conj().resolve_neg().contiguous()
    # flatten() would keep whatever stride a dimension of one element has, and view() needs a stride of 1.
    return whole.as_strided((whole.numel(),), (1,)).view(torch.uint8)


def bitwise_equal(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors on one device have the same bytes, in row-major order."""
    sides = as_bytes(first), as_bytes(second)
    # torch compares one element at a time, so wide elements are several times as fast.
    if all(len(side) % 4 == 0 and side.storage_offset() % 4 == 0 for side in sides):
        return torch.equal(*(side.view(torch.int32) for side in sides))
    return torch.equal(*sides)


def with_own_storage(view: Tensor, offset: int = 0) -> Tensor:
    """Return a tensor on the memory of the contiguous ``view`` whose storage covers exactly that memory.

    safetensors refuses to save or load a tensor that is part of a larger storage, and ``torch.save`` writes
    the whole storage. The result keeps the larger storage alive. With an ``offset``, its storage begins
    that many elements earlier.
    """
    start = int(view.storage_offset()) * view.element_size()
    storage = view.untyped_storage()[start - offset * view.element_size() : start + view.nbytes]
    return view.new_empty(0).set_(storage, offset, view.shape, view.stride())


def running_statistics(module: nn.Module) -> set[str]:
    """Return the names of the running-statistics buffers of torch's own normalisation layers."""
    return {
        f"{name}.{key}" if name else key
        for name, layer in module.named_modules()
        if isinstance(layer, nn.modules.batchnorm._NormBase)
        for key, _ in layer.named_buffers(recurse=False)
    }


def input_dtype(module: nn.Module) -> torch.dtype:
    """Return the dtype for floating-point inputs, which is that of the module's first real parameter.

    Parameters that hold integers, as quantised weights do, do not count.
    """
    dtype = torch.float32
    for parameter in module.parameters():
        if not (parameter.is_floating_point() or parameter.is_complex()):
            continue
        dtype = parameter.dtype
        if not dtype.is_complex:  # .double() leaves complex parameters as they are.
            break
    return dtype.to_real()


def cast_input(module: nn.Module, x: Tensor) -> Tensor:
    """Cast floating-point ``x`` to the module's :func:`input_dtype`; leave other dtypes alone."""
    return x.to(input_dtype(module)) if x.is_floating_point() else x
