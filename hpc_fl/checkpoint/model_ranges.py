"""Leaves out of a checkpoint's flat global model the ranges whose exact values are in its model file.

The other ranges, such as the float32 values of bf16 weights, are stored back to back as ``params.rest``.
"""

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.files import MANIFEST, DamagedError
from hpc_fl.checkpoint.lazy import Range, concatenated
from hpc_fl.checkpoint.split.whole_module import first_names
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.slots import bitwise_equal

PARAMS: Final = "params"
_REST: Final = "params.rest"


def exact_keys(model: FlatModel, params: Tensor) -> dict[str, str]:
    """Return, by segment name, the key under which this rank's ``state_dict`` has the bits of ``params``."""
    state = model.state_dict()
    keys = {name: key for key, name in first_names(model.module).items()}
    exact = {}
    for segment in (*model.segments, *model.buffer_segments):
        tensor = state.get(keys.get(segment.name, ""))
        if tensor is None or tensor.dtype != params.dtype:
            continue
        view = segment.of(params)
        if _places(tensor) == _places(view) and all(map(bitwise_equal, parts_of(tensor), parts_of(view))):
            exact[segment.name] = keys[segment.name]
    return exact


def _places(tensor: Tensor) -> list[tuple[torch.device, torch.Size]]:
    return [(part.device, part.shape) for part in parts_of(tensor)]


def without_ranges(
    tensors: Mapping[str, Tensor], model: Mapping[str, Tensor], starts: Mapping[str, int]
) -> dict[str, Tensor]:
    """Return the shared state to store, given where some tensors of ``model`` start in ``params``."""
    stored = dict(tensors)
    if not starts:
        return stored
    params = stored.pop(PARAMS)
    gaps = []
    position = 0
    for key in sorted(starts, key=starts.__getitem__):
        gaps.append(Range(params, position, starts[key]))
        position = starts[key] + model[key].numel()
    gaps.append(Range(params, position, params.numel()))
    return stored | {_REST: concatenated(gaps)}


def with_ranges(
    stored: Mapping[str, Tensor], model: Mapping[str, Tensor], starts: Mapping[str, int]
) -> dict[str, Tensor]:
    """Invert :func:`without_ranges`. The ``params`` of the result are lazy. Raises DamagedError."""
    if _REST not in stored or starts.keys() - model.keys():
        raise DamagedError(f"{MANIFEST} names tensors that the files lack")
    tensors = dict(stored)
    rest = tensors.pop(_REST)
    ranges = []
    position = 0  # in params
    rest_position = 0
    for key in sorted(starts, key=starts.__getitem__):
        gap = starts[key] - position
        if not 0 <= gap <= rest.numel() - rest_position:
            raise DamagedError(f"{MANIFEST} gives {key} a place that does not fit the other tensors")
        ranges.append(Range(rest, rest_position, rest_position + gap))
        ranges.append(Range(model[key], 0, model[key].numel()))
        rest_position += gap
        position = starts[key] + model[key].numel()
    ranges.append(Range(rest, rest_position, rest.numel()))
    return tensors | {PARAMS: concatenated(ranges)}
