"""Helpers of all collectives: tensor validation, metadata for matching calls, and autograd support."""

import reprlib
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from hpc_fl.horovod.request import Facts

_NAMES: Final = {
    kind: str(kind).removeprefix("torch.")
    for kind in (
        torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64, torch.bool,
        torch.float16, torch.bfloat16, torch.float32, torch.float64,
    )
}  # fmt: skip
Kinds: TypeAlias = tuple[tuple[torch.dtype, torch.Size], ...]
Call: TypeAlias = Callable[[Sequence[Tensor]], Sequence[Tensor]]


def require_tensor(value: object) -> Tensor:
    """Return ``value``, or raise ValueError if it is no tensor."""
    if not isinstance(value, Tensor):
        raise ValueError(
            f"{reprlib.repr(value)} ({type(value).__name__}) was given, but collectives take tensors. "
            "Convert it with torch.as_tensor, or use broadcast_object or allgather_object."
        )
    return value


def require_tensors(values: Sequence[Tensor]) -> None:
    """Raise ValueError unless the argument of a grouped collective is a sequence of tensors."""
    if isinstance(values, Tensor) or not isinstance(values, Collection):
        raise ValueError(f"grouped collectives take a list of tensors, not a {type(values).__name__}")
    for value in values:
        require_tensor(value)


def sendable(tensor: Tensor) -> Tensor:
    """Return ``tensor``, or raise ValueError unless it is dense, contiguous and of a supported dtype."""
    require_tensor(tensor)
    if tensor.dtype not in _NAMES or tensor.layout is not torch.strided:
        raise ValueError(
            f"Tensor type {tensor.type()} is not supported; give dense {', '.join(_NAMES.values())}"
        )
    if not tensor.is_contiguous():
        raise ValueError("Tensor is required to be contiguous; pass x.contiguous()")
    return tensor


def is_plain_host_tensor(tensor: object) -> bool:
    """Return whether ``tensor`` is a dense, contiguous CPU tensor that needs no gradient."""
    return (
        type(tensor) is Tensor
        and tensor.is_cpu
        and not tensor.requires_grad
        and tensor.layout is torch.strided
        and tensor.is_contiguous()
    )


def detached(tensor: Tensor) -> Tensor:
    """Return ``tensor`` detached from autograd, sharing its memory."""
    return tensor.detach() if tensor.requires_grad else tensor


def kinds_of(tensors: Sequence[Tensor]) -> Kinds:
    """Return the (dtype, shape) of each tensor."""
    return tuple([(tensor.dtype, tensor.shape) for tensor in tensors])


def shape_facts(kinds: Kinds, first: int = 0) -> Facts:
    """Return the dtypes and shapes that must match on all ranks, ignoring dimensions before ``first``."""
    return (
        ("dtype", tuple([_NAMES[dtype] for dtype, _ in kinds])),
        ("dimensions", tuple([len(shape) for _, shape in kinds])),
        ("shape", tuple([shape[first:] for _, shape in kinds])),
    )


def zeros_for(facts: Sequence[Sequence[Any]]) -> list[Tensor]:
    """Return host tensors of zeros, with the dtypes and shapes of the :func:`shape_facts` among ``facts``."""
    by_label = {str(label): value for label, value in facts}
    kinds = zip(by_label["dtype"], by_label["shape"], strict=True)
    return [torch.zeros(shape, dtype=getattr(torch, kind)) for kind, shape in kinds]


class _Differentiable(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, call: Call, gradient: Call, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.gradient = gradient
        return tuple(call(tensors))

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        # The arguments `call` and `gradient` of forward() have no gradient.
        return None, None, *ctx.gradient([grad.contiguous() for grad in grads])


def differentiable(call: Call, gradient: Call, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return ``call(tensors)``, with ``gradient`` as the map from output to input gradients in autograd."""
    if torch.is_grad_enabled() and any(tensor.requires_grad for tensor in tensors):
        return list(_Differentiable.apply(call, gradient, *tensors))
    return list(call(tensors))
