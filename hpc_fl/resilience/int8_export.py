"""Quantising a stored model to 8 bits a few rows at a time."""

from functools import partial

import torch
from torch import Tensor

from hpc_fl.models.small_weights import make_small
from hpc_fl.resilience.lazy import CHUNK, LazyTensor, materialize, read_range
from hpc_fl.state import State


def quantize_lazily(state: State) -> dict[str, Tensor]:
    """Return the result of :func:`make_small` as lazy tensors. Each row is quantised independently."""
    result: dict[str, Tensor] = {}
    for name, tensor in state.items():
        if tensor.ndim == 0 or tensor.numel() == 0:
            result[name] = materialize(tensor)
            continue
        for key, row in _quantize_rows(name, tensor, 0, 1).items():
            reader = partial(_read, name, tensor, key, row.numel())
            result[key] = LazyTensor((len(tensor), *row.shape[1:]), row.dtype, reader)
    return result


def _quantize_rows(name: str, tensor: Tensor, first: int, last: int) -> dict[str, Tensor]:
    width = tensor.numel() // len(tensor)
    return make_small({name: read_range(tensor, first * width, last * width).view(-1, *tensor.shape[1:])})


def _read(name: str, tensor: Tensor, key: str, width: int, start: int, stop: int) -> Tensor:
    """Return the elements ``start:stop`` of the output ``key``, which has ``width`` elements a row."""
    first, last = start // width, -(-stop // width)
    step = max(1, CHUNK * len(tensor) // tensor.numel())
    blocks = [
        _quantize_rows(name, tensor, row, min(row + step, last))[key] for row in range(first, last, step)
    ]
    return torch.cat(blocks).view(-1)[start - first * width : stop - first * width]
