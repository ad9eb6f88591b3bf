"""Undo what a trial pass does to a module's tensors, without keeping copies of them on a GPU."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.packed import inner_tensors, is_packed
from hpc_fl.core.slots import as_bytes, bitwise_equal, checksum, named_tensors
from hpc_fl.models.deferred import DeferredTensor, materialize

Digest = tuple[tuple[int, ...], torch.dtype, int]
"""A tensor's shape, dtype and checksum."""
_ROW_WORDS: Final = 1021
"""The width of the table in which a GPU sums a tensor. It is odd, so that flipped signs do not cancel."""


@contextmanager
def preserved_buffers(module: nn.Module) -> Iterator[set[str]]:
    """Restore the module's buffers after the block, whether it modified or replaced them.

    Yields:
        A set that receives the names of the changed buffers when the block ends.
    """
    # A split leaves meta tensors in place of the large buffers that other ranks hold.
    buffers = {name: buffer for name, buffer in module.named_buffers() if not buffer.is_meta}
    changed = set[str]()
    before = {name: _snapshot(buffer) for name, buffer in buffers.items()}
    try:
        yield changed
    finally:
        _restore_buffers(module, buffers, before, changed)


def _restore_buffers(
    module: nn.Module, buffers: dict[str, Tensor], before: dict[str, Tensor], changed: set[str]
) -> None:
    """Put ``buffers`` back with the values ``before``, and note in ``changed`` which had others."""
    for name, current in list(module.named_buffers()):
        if name not in buffers:
            continue
        buffer = buffers[name]
        saved = before[name]
        modified = not _equal(buffer, saved)
        if modified or (current is not buffer and not _equal(current, saved)):
            changed.add(name)
        if modified and isinstance(saved, DeferredTensor):
            buffer.data = saved
        elif modified:
            _copy_back(buffer, saved)
        owner, _, key = name.rpartition(".")
        module.get_submodule(owner)._buffers[key] = buffer


def state_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's parameters and buffers, and the tensors that its layers save as extra state."""
    tensors = named_tensors(module)
    for prefix, layer in module.named_modules():
        if type(layer).get_extra_state is not nn.Module.get_extra_state:
            extra = layer.get_extra_state()
            if isinstance(extra, Tensor):
                tensors[f"{prefix}._extra_state".lstrip(".")] = extra
    return tensors


def digest(tensor: Tensor) -> Digest:
    """Summarise a tensor's values. Unlike its version counter, this shows writes through ``.data`` too."""
    crc = 0
    if _has_values(tensor):
        for part in _plain_parts(tensor):
            crc = checksum(_bytes_on_host(part), crc)
    return tuple(tensor.shape), tensor.dtype, crc


def digest_in_place(tensor: Tensor) -> Digest:
    """Like :func:`digest`, but sum a GPU's tensor there, since a frozen base takes seconds to download."""
    if not _has_values(tensor) or tensor.layout != torch.strided or tensor.is_quantized:
        return digest(tensor)
    parts = _plain_parts(tensor)
    if not all(part.is_cuda for part in parts):
        return digest(tensor)
    return tuple(tensor.shape), tensor.dtype, hash(tuple(map(_weighted_sum, parts)))


def _plain_parts(tensor: Tensor) -> list[Tensor]:
    return inner_tensors(tensor) if is_packed(tensor) else parts_of(tensor)


def _weighted_sum(tensor: Tensor) -> int:
    """Sum a tensor's bits by rows and by columns as integers that wrap around, and weight the sums."""
    values = as_bytes(materialize(tensor))
    words = values.view(torch.int16) if tensor.element_size() > 1 else values
    table_words = len(words) - len(words) % _ROW_WORDS
    table = words[:table_words].view(-1, _ROW_WORDS)
    # A sum in a wider type would first copy the tensor, for which a full GPU has no room.
    sums = torch.cat([table.sum(0, dtype=words.dtype), table.sum(1, dtype=words.dtype), words[table_words:]])
    odd = torch.arange(1, 2 * len(sums) + 1, 2, device=words.device)
    return int((sums * odd * odd).sum())


class _Recorded(NamedTuple):
    """A tensor with its memory, unless it is deferred, and with its snapshot, if one was taken."""

    tensor: Tensor
    memory: Tensor | None
    values: Tensor | None

    def is_in(self, tensor: Tensor) -> bool:
        return not self._has_moved(tensor) if self.values is None else _equal(tensor, self.values)

    def restore(self) -> None:
        tensor = self.tensor
        if self.memory is not None and self._has_moved(tensor):  # It may have become a view of the inputs.
            tensor.data = self.memory
        if self.values is None or _equal(tensor, self.values):
            return
        if isinstance(tensor, DeferredTensor):
            tensor.data = self.values
        else:
            _copy_back(tensor, self.values)

    def _has_moved(self, tensor: Tensor) -> bool:
        if self.memory is None or is_packed(tensor) or tensor.layout != torch.strided:
            return False
        return _addresses(tensor) != _addresses(self.memory)


def _addresses(tensor: Tensor) -> list[tuple[int, torch.Size]]:
    return [(part.data_ptr(), part.shape) for part in parts_of(tensor)]


class ModuleState:
    """A record of a module's tensors and attributes, with a copy of their values in host memory.

    Of a tensor that ``copies`` rejects, only an assignment to its ``.data`` is noticed and undone.
    """

    def __init__(self, module: nn.Module, copies: Callable[[Tensor], bool] = lambda _: True) -> None:
        self._module = module
        self._tensors = state_tensors(module)
        self._layers: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._shape_only: set[int] = set()
        for layer in module.modules():
            lazy = [*filter(is_lazy, (*layer.parameters(recurse=False), *layer.buffers(recurse=False)))]
            if not lazy:  # A lazy layer cannot be taken back to before its first call.
                registries: tuple[dict[str, Any], ...] = vars(layer), layer._parameters, layer._buffers
                self._layers += [(registry, dict(registry)) for registry in registries]
            elif type(layer).__module__.startswith("torch.nn."):
                self._shape_only.update(map(id, lazy))

        self._attributes = _tensor_attributes(module)
        plain = (tensor for tensor in filter(_has_values, self._attributes.values()) if tensor.is_leaf)
        self._values = {
            id(tensor): _Recorded(
                tensor,
                None if isinstance(tensor, DeferredTensor) else tensor.data,
                _snapshot(tensor) if copies(tensor) else None,
            )
            for tensor in (*self._tensors.values(), *plain)
            if _has_values(tensor)
        }

    def changed(self) -> dict[str, Digest]:
        """Return the digests of those :func:`state_tensors` that are new or have other values now."""
        digests = {}
        for name, tensor in state_tensors(self._module).items():
            recorded_id = id(self._tensors.get(name))
            if recorded_id in self._shape_only or not _has_values(tensor):
                continue
            if recorded_id not in self._values or not self._values[recorded_id].is_in(tensor):
                digests[name] = digest(tensor)
        return digests

    def assigned_attributes(self) -> set[str]:
        """Return the names of the plain attributes that hold another tensor now."""
        current = _tensor_attributes(self._module)
        return {name for name, tensor in current.items() if tensor is not self._attributes.get(name)}

    def restore_values(self, keep: Collection[str] = ()) -> None:
        """Give the recorded tensors their values again, except those named in ``keep``.

        Tensors that were added since stay, and so do the attributes that were assigned.
        """
        kept = {id(self._tensors.get(name)) for name in keep}
        for recorded in self._values.values():
            if id(recorded.tensor) not in kept:
                recorded.restore()

        for name, tensor in self._tensors.items():
            owner, _, key = name.rpartition(".")
            layer = self._module.get_submodule(owner)
            registries: tuple[dict[str, Any], ...] = layer._parameters, layer._buffers
            for registry in registries:
                if key in registry and name not in keep:
                    registry[key] = tensor

    def restore(self) -> None:
        """Restore the values and the attributes, and remove the tensors and attributes that were added."""
        for live, saved in self._layers:
            for key in live.keys() - saved.keys():
                del live[key]
            live.update(saved)
        self.restore_values()


def _tensor_attributes(module: nn.Module) -> dict[str, Tensor]:
    return {
        f"{prefix}.{key}".lstrip("."): value
        for prefix, layer in module.named_modules()
        for key, value in vars(layer).items()
        if isinstance(value, Tensor)
    }


def _has_values(tensor: Tensor) -> bool:
    # A tensor that a module has stored during a call under vmap cannot be read afterwards.
    escaped = torch._C._functorch.is_functorch_wrapped_tensor(tensor)
    return not (escaped or is_lazy(tensor) or tensor.is_meta or tensor.is_nested)


def _bytes_on_host(tensor: Tensor) -> Tensor:
    if is_packed(tensor):
        return torch.cat([_bytes_on_host(inner) for inner in inner_tensors(tensor)])
    tensor = materialize(tensor).cpu()
    if tensor.layout != torch.strided:
        tensor = tensor.to_sparse().coalesce().values()
    return as_bytes(tensor.int_repr() if tensor.is_quantized else tensor)


def _snapshot(buffer: Tensor) -> Tensor:
    if isinstance(buffer, DeferredTensor):
        return deepcopy(buffer.detach())
    if is_packed(buffer):
        return _bytes_on_host(buffer)
    return buffer.detach().to("cpu", copy=True)


def _copy_back(tensor: Tensor, saved: Tensor) -> None:
    """Give a tensor the values of its :func:`_snapshot`."""
    if not is_packed(tensor):
        tensor.data.copy_(materialize(saved))
        return
    start = 0
    for inner in inner_tensors(tensor):
        inner.data.copy_(saved[start : start + inner.nbytes].clone().view(inner.dtype).view(inner.shape))
        start += inner.nbytes


def _equal(tensor: Tensor, saved: Tensor) -> bool:
    values = [
        side.deferred_storage.snapshot() for side in (tensor, saved) if isinstance(side, DeferredTensor)
    ]
    if len(values) == 2 and values[0] == values[1]:
        return True
    has_shape = is_packed(tensor) or tensor.shape == saved.shape
    return has_shape and bitwise_equal(_bytes_on_host(tensor), _bytes_on_host(saved))
