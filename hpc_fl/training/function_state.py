"""The conversion of a local function's state to named tensors, which checkpoints and commits can hold."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.state import State
from hpc_fl.errors import ModelError

_STRUCTURE: Final = "structure"
_CONTAINERS: Final[Mapping[str, Any]] = {"dict": dict, "list": list, "tuple": tuple}


def pack_state(state: Mapping[Any, Any], devices: Sequence[torch.device]) -> dict[str, Tensor]:
    """Return host copies of the tensors in a nested state, and its other values as one tensor of JSON.

    A tensor on one of a split model's later ``devices`` is described with that device's position.

    Raises:
        ModelError: If the state holds an object that could only be pickled.
    """
    tensors: dict[str, Tensor] = {}

    def describe(value: Any) -> Any:
        """Return a plain value as it is, and anything else as [kind, content]. Tensors go to ``tensors``."""
        if isinstance(value, Tensor) and value.is_sparse:  # such as SGD's momentum of a sparse embedding
            coalesced = value.detach().coalesce()  # Each step appends its rows to the momentum.
            parts = coalesced.indices(), coalesced.values(), list(value.shape)
            return ["sparse", list(map(describe, parts))]
        if isinstance(value, Tensor):
            name = str(len(tensors))
            tensors[name] = value.detach().to("cpu", copy=True).contiguous()
            if value.is_cpu:
                return ["host", name]
            is_later = value.device in devices[1:]
            return [f"device {devices.index(value.device)}" if is_later else "device", name]
        if isinstance(value, Mapping):
            return ["dict", list(map(describe, value.items()))]
        if isinstance(value, list | tuple):
            return ["list" if isinstance(value, list) else "tuple", list(map(describe, value))]
        value = value.item() if isinstance(value, np.generic) else value
        if value is None or isinstance(value, int | float | str):
            return value
        raise ModelError(
            f"training.local: context.state holds a {type(value).__name__}. Store tensors, numbers and "
            "strings, also in lists and dictionaries, such as the state_dict() of an optimiser."
        )

    text = bytearray(json.dumps(describe(state)).encode())
    return tensors | {_STRUCTURE: torch.frombuffer(text, dtype=torch.uint8)}


def unpack_state(tensors: State, devices: Sequence[torch.device]) -> dict[Any, Any]:
    """Return a new copy of a packed state. A GPU's tensors go to its position in ``devices``, or the last."""

    def build(described: Any) -> Any:
        if not isinstance(described, list):
            return described
        kind, content = described
        if kind == "sparse":
            indices, values, shape = map(build, content)
            return torch.sparse_coo_tensor(indices, values, shape, check_invariants=False)
        if kind in _CONTAINERS:
            return _CONTAINERS[kind](map(build, content))
        if kind == "host":
            return tensors[content].to("cpu", copy=True)
        position = int(kind.removeprefix("device") or 0)
        return tensors[content].to(devices[min(position, len(devices) - 1)], copy=True)

    if not tensors:
        return {}
    structure = json.loads(tensors[_STRUCTURE].cpu().numpy().tobytes())
    return dict(build(structure))
