"""Concatenation, stacking and repetition."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.multidevice.dispatch import MultiDeviceError, OperatorCall, rule
from hpc_fl.core.multidevice.tensor import (
    MultiDeviceTensor,
    fetch,
    join_results,
    parts_of,
    resized,
    wrap_index,
)
from hpc_fl.errors import listed


def concatenate(tensors: Sequence[Tensor], dim: int = -1) -> Tensor:
    """Concatenate like ``torch.cat``, but also accept plain tensors on different devices.

    Args:
        tensors: Plain or split tensors whose shapes differ only in ``dim``.
        dim: The dimension along which to concatenate.

    Returns:
        A new tensor that keeps each element on its device. It is plain if there is only one device.
    """
    if any(isinstance(t, MultiDeviceTensor) for t in tensors) or len({t.device for t in tensors}) < 2:
        return torch.cat(list(tensors), dim)
    return _concatenate(tensors, dim)


@rule("cat")
def _cat(call: OperatorCall) -> Tensor:
    return _concatenate(call["tensors"], call["dim"])


def _concatenate(tensors: Sequence[Tensor], dim: int) -> Tensor:
    dtype = reduce(torch.promote_types, (tensor.dtype for tensor in tensors))
    # As in torch.cat, a tensor of shape (0,) is skipped whatever the others' shapes are.
    tensors = [tensor for tensor in tensors if tensor.shape != (0,)] or tensors[:1]
    dim = wrap_index(dim, tensors[0].ndim)
    if len({(tensor.ndim, resized(tensor.shape, dim, 0)) for tensor in tensors}) > 1:
        shapes = listed(tuple(tensor.shape) for tensor in tensors)
        raise MultiDeviceError(f"Cannot concatenate the shapes {shapes} along dimension {dim}.")

    # If a tensor is split along another dimension than `dim`, the result is split like that tensor.
    across = next((t for t in tensors if isinstance(t, MultiDeviceTensor) and t.split_dim != dim), None)
    if across is None:
        split_dim = dim
        groups = _neighbours(tensors, dim)
    else:
        split_dim = across.split_dim
        groups = [[fetch(tensor, split_dim, span) for tensor in tensors] for span in across.spans]
    joined: Tensor = join_results(
        [torch.cat([part.to(dtype) for part in group], dim) for group in groups], split_dim
    )
    return joined


def _neighbours(tensors: Sequence[Tensor], dim: int) -> list[list[Tensor]]:
    """Group the parts so that the end of a tensor and the start of the next merge if they share a device."""
    groups: list[list[Tensor]] = []
    for tensor in [tensor for tensor in tensors if tensor.shape[dim]] or tensors[:1]:
        parts = parts_of(tensor)
        if groups and groups[-1][0].device == tensor.device:
            groups[-1].append(parts.pop(0))
        groups += [[part] for part in parts]
    return groups


@rule("stack")
def _stack(call: OperatorCall) -> Tensor:
    return torch.cat([tensor.unsqueeze(call["dim"]) for tensor in call["tensors"]], call["dim"])


@rule("repeat")
def _repeat(call: OperatorCall) -> Any:
    tensor = call["self"]
    repeats = call["repeats"]
    dim = tensor.split_dim + len(repeats) - tensor.ndim  # Extra repeats add dimensions at the front.
    if len(repeats) < tensor.ndim or repeats[dim] < 1:
        return NotImplemented
    # Along the split dimension the sequence of parts is repeated, and along all others each part itself.
    return join_results([part.repeat(resized(repeats, dim, 1)) for part in tensor.parts * repeats[dim]], dim)
