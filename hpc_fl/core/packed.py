"""Reads packed tensors: subclasses that wrap integers and scales, as torchao's quantised weights do."""

from typing import Any

from torch import Tensor, nn


def is_packed(tensor: Tensor) -> bool:
    """Return whether a tensor is frozen and keeps its values in inner tensors, by torch's protocol."""
    return hasattr(tensor, "__tensor_flatten__") and not tensor.requires_grad


def inner_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the plain tensors that hold a packed tensor's values, or ``[tensor]`` for any other."""
    if not is_packed(tensor):
        return [tensor]
    wrapper: Any = tensor
    names, _ = wrapper.__tensor_flatten__()
    parts = []
    for name in names:
        inner = getattr(wrapper, name)
        if isinstance(inner, Tensor):
            parts += inner_tensors(inner)
    return parts


def packed_keys(module: nn.Module) -> list[str]:
    """Return the ``state_dict`` keys of the packed tensors, which safetensors cannot hold."""
    state = module.state_dict(keep_vars=True)
    return [key for key, value in state.items() if isinstance(value, Tensor) and is_packed(value)]
