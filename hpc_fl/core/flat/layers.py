"""Adapt a module's layers while their tensors are in a flat buffer. Copies and pickles stay plain layers.

A tensor is "shifted" if :mod:`.alignment` has given it a storage offset, which tells ``torch.compile`` that
its address is not aligned.
"""

import copyreg
import pickle
import warnings
import weakref
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from typing import Any, Final, cast

import torch
from torch import Tensor, nn

from hpc_fl.core.flat.alignment import is_shifted
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.slots import with_own_storage
from hpc_fl.errors import few

_CUDNN_WARNING: Final = "RNN module weights are not part of single contiguous chunk of memory"


class _Override:
    """A method of one layer. The reference is weak, so that dropping a model frees its memory at once."""

    def __init__(self, layer: nn.Module, name: str, function: Callable[..., Any]) -> None:
        self._layer = weakref.ref(layer)
        self._name = name
        # A closure hides the function's state from code that records and restores a module's objects.
        self._function: Callable[..., Any] = lambda *args, **kwargs: function(*args, **kwargs)  # noqa: PLW0108

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(self._layer(), *args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> "_Override":
        """Call the class's method, for a layer that copies its attributes itself, as parametrize does."""
        layer = deepcopy(cast("nn.Module", self._layer()), memo)
        return _Override(layer, self._name, getattr(type(layer), self._name))

    def __reduce__(self) -> tuple[Any, ...]:
        """Become the class's method, so that the pickle loads without this package."""
        return getattr, (self._layer(), self._name)


class _Saver:
    """Saves and copies layers without their overrides, and the ``shifted`` tensors without their offsets."""

    def __init__(self, shifted: Collection[Tensor]) -> None:
        self.addresses = {id(tensor): tensor.data_ptr() for tensor in shifted}
        self._aliases = weakref.WeakValueDictionary[int, Tensor]()  # Tied tensors get one alias.

    def save(self, layer: nn.Module, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        """Replace a layer's ``_save_to_state_dict``: save as usual, then swap in aliases without offsets."""
        type(layer)._save_to_state_dict(layer, destination, prefix, keep_vars)
        if not keep_vars:
            for name, tensor in (*layer._parameters.items(), *layer._buffers.items()):
                alias = self._unshifted(tensor)
                if alias is not tensor and _is_same_view(destination.get(prefix + name), alias):
                    destination[prefix + name] = alias

    def reduce(self, layer: nn.Module, protocol: int) -> Any:
        """Replace a layer's ``__reduce_ex__``, which pickle and deepcopy call."""
        return self._plain(type(layer).__reduce_ex__(layer, protocol))

    def _plain(self, part: Any) -> Any:
        """Return a ``__reduce_ex__`` result, or a part of one, without overrides and storage offsets."""
        if type(part) is tuple:
            return tuple(map(self._plain, part))
        if not isinstance(part, dict) or "_buffers" not in part:  # Only the layer's __dict__ has that key.
            return part
        # A copy of a buffer, unlike one of a parameter, would keep the offset.
        buffers = {name: self._unshifted(buffer) for name, buffer in part["_buffers"].items()}
        attributes = {name: value for name, value in part.items() if not isinstance(value, _Override)}
        return attributes | {"_buffers": buffers}

    def _unshifted(self, tensor: Any) -> Any:
        """Return an alias without an offset if the tensor is still a shifted one, and else the tensor."""
        if id(tensor) not in self.addresses or tensor.data_ptr() != self.addresses[id(tensor)]:
            return tensor
        alias = self._aliases.get(id(tensor))
        if not _is_same_view(alias, tensor):
            alias = self._aliases[id(tensor)] = with_own_storage(tensor.detach())
        return alias


def _reduce_parameter(parameter: nn.Parameter) -> tuple[Any, ...]:
    """Pickle a parameter as torch does, but without the storage offset that a flat buffer has given it."""
    rebuild, (data, *rest) = cast("Any", parameter).__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    return rebuild, (with_own_storage(data) if is_shifted(data) else data, *rest)


def adapt_layers(module: nn.Module, shifted: Collection[Tensor], owner: object) -> None:
    """Keep cuDNN from moving the weights of recurrent layers, and save the ``shifted`` tensors as usual.

    cuDNN then copies a recurrent layer's weights in each call.

    Args:
        module: The module, whose tensors are in their places.
        shifted: Its tensors that have a storage offset, which safetensors would refuse to save or load.
        owner: The buffer's owner. Once that is gone, cuDNN may move the weights again.
    """
    silence_cudnn_warning(module)
    saver = _Saver(shifted)
    if shifted:  # A layer cannot pickle aliases of its parameters, which an optimiser would then not share.
        copyreg.dispatch_table.setdefault(nn.Parameter, _reduce_parameter)

    for layer in module.modules():
        _remove_overrides(layer)
        methods: dict[str, Callable[..., Any]] = {}
        if isinstance(layer, nn.RNNBase):
            methods["flatten_parameters"] = _flatten_once_free(layer, weakref.ref(owner))
        tensors = (*layer._parameters.values(), *layer._buffers.values())
        if any(id(tensor) in saver.addresses for tensor in tensors):
            methods["_save_to_state_dict"] = saver.save
        if methods:
            methods["__reduce_ex__"] = saver.reduce
        for name, method in methods.items():
            vars(layer)[name] = _Override(layer, name, method)


def silence_cudnn_warning(module: nn.Module) -> None:
    """Ignore cuDNN's advice to call ``flatten_parameters``, until :func:`restore_layers`."""
    layers = (layer for layer in module.modules() if isinstance(layer, nn.RNNBase))
    if any(weight.is_cuda for layer in layers for weight in layer.parameters()):
        warnings.filterwarnings("ignore", _CUDNN_WARNING)


def restore_layers(module: nn.Module) -> None:
    """Undo :func:`adapt_layers`."""
    for layer in module.modules():
        _remove_overrides(layer)
    filters: Any = warnings.filters
    # A filter is (action, compiled message pattern or None, category, module, line).
    filters[:] = [entry for entry in filters if getattr(entry[1], "pattern", None) != _CUDNN_WARNING]


def _remove_overrides(layer: nn.Module) -> None:
    for name in [name for name, value in vars(layer).items() if isinstance(value, _Override)]:
        del vars(layer)[name]


def _is_same_view(value: object, tensor: Tensor) -> bool:
    if not isinstance(value, Tensor):
        return False
    return (value.data_ptr(), value.shape, value.stride()) == (
        tensor.data_ptr(),
        tensor.shape,
        tensor.stride(),
    )


def _flatten_once_free(layer: nn.RNNBase, owner: Callable[[], object]) -> Callable[[nn.RNNBase], None]:
    """Return a ``flatten_parameters`` that does nothing while the owner lives and a weight has not moved."""
    places = [(part, part.data_ptr()) for weight in layer.parameters() for part in parts_of(weight)]

    def flatten_parameters(layer: nn.RNNBase) -> None:
        if owner() is None or all(part.data_ptr() != address for part, address in places):
            type(layer).flatten_parameters(layer)

    return flatten_parameters


def channels_last_warning(tensors: Mapping[str, Tensor]) -> str:
    """Return a warning if a flat buffer undoes the channels-last layout of any of the tensors, or else ""."""
    # is_contiguous() cannot tell the layouts apart for one input channel or a 1x1 kernel, but the strides do.
    lost = {
        name: tensor.dim()
        for name, tensor in tensors.items()
        if tensor.dim() in (4, 5) and tensor.stride(1) == 1 and tensor.stride(-1) == tensor.shape[1]
        if tensor.dtype == torch.float32 and tensor.shape[1:].numel() > 1
    }
    if not lost:
        return ""
    layout = "channels_last_3d" if 5 in lost.values() else "channels_last"
    return (
        f"the flat buffer does not keep the {layout} layout of {few(list(lost))}, so a convolution runs "
        "channels-last only if its input has that layout. Instead of converting the model, begin its forward "
        f"with x = x.to(memory_format=torch.{layout})."
    )
