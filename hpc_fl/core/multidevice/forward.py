"""Run an unmodified module whose parameters are on several devices.

Each operation runs on the device of its weights, and activations are moved there as needed. This serves
evaluation and every other forward pass outside the training pipeline, with or without autograd.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of
from hpc_fl.core.multidevice.layers import (
    column_parallel,
    join_on,
    row_parallel,
    shards_of,
    vocabulary_parallel,
)
from hpc_fl.core.multidevice.limits import explained_device_errors

_METADATA: Final = frozenset({
    "__len__", "__hash__", "_version", "data_ptr", "device", "dim", "dtype", "element_size", "grad_fn",
    "is_complex", "is_contiguous", "is_cpu", "is_cuda", "is_floating_point", "is_leaf", "is_meta",
    "is_nested", "is_quantized", "is_sparse", "layout", "nbytes", "ndim", "ndimension", "nelement", "numel",
    "requires_grad", "shape", "size", "stride",
})  # fmt: skip
_IN_PLACE_OPERATORS: Final = frozenset({"__setitem__", "__iand__", "__ior__", "__ixor__", "__ipow__"})


class DeviceDispatcher(TorchFunctionMode):
    """A callable that runs ``module`` and returns its outputs on the device of its first tensor argument.

    Args:
        module: A module whose tensors have been placed. Make a new dispatcher after replacing any of them.
    """

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self._module = module
        tensors = [tensor for tensor in (*module.parameters(), *module.buffers()) if not tensor.is_meta]
        self._weights = {id(tensor) for tensor in tensors}
        self._devices = {part.device for tensor in tensors for part in parts_of(tensor)}
        self._current = tensors[0].device if tensors else torch.device("cpu")

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        given = arguments, keywords
        home = next((tensor.device for tensor in tensors_in(given)), self._current)
        if home not in self._devices:
            arguments, keywords = pytree.tree_map_only(Tensor, lambda tensor: tensor.to(self._current), given)
        with explained_device_errors(), self:
            outputs = self._module(*arguments, **keywords)
        return pytree.tree_map_only(Tensor, lambda tensor: tensor.to(home), outputs)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if name_of(func) in _METADATA:
            return self._read_metadata(func, args, kwargs or {})
        return self._compute(func, args, kwargs or {})

    def _read_metadata(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return func(*args, **kwargs)

    def _compute(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Call ``func`` after moving its operands to one device."""
        operands = [tensor for tensor in tensors_in((args, kwargs)) if tensor.device in self._devices]
        if not operands:
            return func(*args, **kwargs)

        device = self._device_for(func, operands, kwargs)

        # Three layers use a split weight where it is: linear(x, weight), embedding(ids, weight), and
        # addmm(bias, x, weight). For any other function, `move` joins a split tensor on one device.
        if len(args) > 1 and isinstance(args[1], MultiDeviceTensor):
            devices = [part.device for part in args[1].parts]
            if func is functional.linear:
                return join_on(column_parallel(devices, *args, **kwargs), -1, device)
            if func is functional.embedding:
                return vocabulary_parallel(devices, args[1], args[0], kwargs.get("padding_idx"))
        if func is torch.addmm and isinstance(args[-1], MultiDeviceTensor) and not kwargs:
            return row_parallel(*args)

        def move(tensor: Tensor) -> Tensor:
            if isinstance(tensor, MultiDeviceTensor):
                return join_on(shards_of(tensor), 0, device)
            return tensor.to(device) if tensor.device in self._devices else tensor

        if any(tensor.device != device or isinstance(tensor, MultiDeviceTensor) for tensor in operands):
            args, kwargs = pytree.tree_map_only(Tensor, move, (args, kwargs))
        return func(*args, **kwargs)

    def _device_for(
        self, func: Callable[..., Any], operands: Sequence[Tensor], kwargs: Mapping[str, Any]
    ) -> torch.device:
        """Return the device of the tensor that is written, else of the largest weight, else the last used."""
        if (written := written_by(func, operands, kwargs)) is not None:
            return written.device
        if weights := [tensor for tensor in operands if id(tensor) in self._weights]:
            self._current = max(weights, key=Tensor.numel).device
        return self._current if any(t.device == self._current for t in operands) else operands[0].device


def written_by(
    func: Callable[..., Any], operands: Sequence[Tensor], kwargs: Mapping[str, Any]
) -> Tensor | None:
    """Return the tensor that a call writes: its ``out``, or the first operand of a function like ``add_``."""
    if outputs := tensors_in(kwargs.get("out")):
        return outputs[0]
    name = name_of(func)
    is_in_place = name in _IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__"))
    return operands[0] if is_in_place else None


def name_of(func: Any) -> str:
    """Return the name of a torch function, or of the tensor attribute that ``func`` reads."""
    name: str = getattr(func, "__name__", "")
    return getattr(func.__self__, "__name__", name) if name == "__get__" else name


def tensors_in(values: Any) -> list[Tensor]:
    """Return the tensors in nested tuples, lists and dictionaries."""
    return [leaf for leaf in pytree.tree_leaves(values) if isinstance(leaf, Tensor)]
