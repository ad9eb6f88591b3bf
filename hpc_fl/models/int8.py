"""Weights of 8 bits: a quarter of the bytes of a model's file."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch
from safetensors.torch import load_file
from torch import Tensor

_SCALE: Final = ".scale"
_MOST: Final = 127


def quantize_int8(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Every float tensor of two or more dimensions as int8, with a ``NAME.scale`` (rows, 1, ...) that makes
    it what it was, to half a step of its row's largest value / 127. Others stay as they are.
    """
    found = {}
    for name, tensor in state.items():
        if tensor.dim() < 2 or not tensor.is_floating_point():
            found[name] = tensor
            continue
        rows = tensor.float()
        scale = rows.abs().amax(tuple(range(1, rows.dim())), keepdim=True) / _MOST
        found[name] = (rows / scale.clamp(min=torch.finfo(torch.float32).tiny)).round().to(torch.int8)
        found[name + _SCALE] = scale
    return found


def load_weights(file: Path | str) -> dict[str, Tensor]:
    """What ``module.load_state_dict`` takes, from a file that ``hpc-fl export`` wrote, of 8 bits or not."""
    path = Path(file)
    state = torch.load(path, weights_only=True) if path.suffix == ".pt" else load_file(path)
    small = [name for name, tensor in state.items() if tensor.dtype == torch.int8 and name + _SCALE in state]
    for name in small:  # other parameters may be called scale, too
        state[name] = state[name] * state.pop(name + _SCALE)
    return dict(state)
