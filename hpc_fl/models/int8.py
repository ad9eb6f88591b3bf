"""Quantise weights to int8, which makes a float32 model file about four times smaller, and load them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch
from safetensors.torch import load, load_file
from torch import Tensor

_SCALE: Final = ".scale"
_INT8_MAX: Final = 127


def quantize_int8(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Quantise each floating-point tensor of two or more dimensions to int8, with one scale per row.

    The scale is the row's largest magnitude / 127, and the error is at most half of it. It is stored as
    ``NAME.scale`` with the shape (rows, 1, ...). Other tensors are returned unchanged.
    """
    quantized = {}
    for name, tensor in state.items():
        if tensor.dim() < 2 or not tensor.is_floating_point():
            quantized[name] = tensor
            continue
        rows = tensor.float()
        scale = rows.abs().amax(tuple(range(1, rows.dim())), keepdim=True) / _INT8_MAX
        quantized[name] = (rows / scale.clamp(min=torch.finfo(torch.float32).tiny)).round().to(torch.int8)
        quantized[name + _SCALE] = scale
    return quantized


def load_weights(file: Path | str) -> dict[str, Tensor]:
    """Load a ``state_dict`` from a file that ``hpc-fl export`` wrote, dequantising int8 tensors."""
    path = Path(file)
    try:
        state = torch.load(path, weights_only=True) if path.suffix == ".pt" else load_file(path)
    except OSError:  # load_file needs mmap, and its error has no errno. Any other cause recurs here.
        if path.suffix == ".pt":
            raise
        state = load(path.read_bytes())
    int8 = [name for name, tensor in state.items() if tensor.dtype == torch.int8 and name + _SCALE in state]
    for name in int8:  # ordinary parameters may also be named "scale"
        state[name] = state[name] * state.pop(name + _SCALE)
    return dict(state)
