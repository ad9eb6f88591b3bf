"""Converts the state and the messages of the user's functions to named tensors, and back.

A *packed* dictionary has its tensors in host memory, and its other values in one more tensor of JSON. That is
what checkpoints and commits hold, and what ranks send.
"""

import json
from collections.abc import Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import isfinite
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.checkpoint.files import DTYPES
from hpc_fl.core.state import State
from hpc_fl.errors import ModelError

_STRUCTURE: Final = "structure"
_CONTAINERS: Final[Mapping[str, Any]] = {"dict": dict, "list": list, "tuple": tuple}
_PLAIN: Final = (int, float, str, type(None))
_SEQUENCES: Final = (list, tuple)

Lent = MutableMapping[int, Tensor]
"""By their ids, the packed tensors that a function has been given without a copy."""


def pack_state(
    state: Mapping[Any, Any],
    devices: Sequence[torch.device],
    name: str = "training.local: context.state",
    lent: Lent | None = None,
    *,
    takes_tensor_keys: bool = False,
) -> dict[str, Tensor]:
    """Return host copies of the tensors in a nested state, and its other values as one tensor of JSON.

    Args:
        state: The dictionary.
        devices: The model's devices. A tensor on a later one is described with that device's position.
        name: How an error names the dictionary.
        lent: Tensors that are taken back without a copy, and are then removed from here.
        takes_tensor_keys: Whether a key may be a tensor, whose copy equals no other key.

    Raises:
        ModelError: If the state is no dictionary, or holds an object that could only be pickled.
    """
    if not isinstance(state, Mapping):
        raise ModelError(f"{name} is a {type(state).__name__}. Assign a dictionary, such as {{'x': value}}.")
    packer = _Packer(devices, name, lent, takes_tensor_keys)
    described = packer.describe(state)
    return _with_structure(packer.tensors, described)


@dataclass
class _Packer:
    """See :func:`pack_state`. A recursive closure would keep the tensors until a garbage collection."""

    devices: Sequence[torch.device]
    name: str
    lent: Lent | None
    takes_tensor_keys: bool
    tensors: dict[str, Tensor] = field(default_factory=dict)

    def stored(self, tensor: Tensor, *, copy: bool) -> str:
        if tensor.dtype not in DTYPES:
            raise ModelError(
                f"{self.name} holds a tensor of {tensor.dtype}, which no checkpoint takes. Store its bytes, "
                "tensor.view(torch.uint8), or another dtype."
            )
        number = str(len(self.tensors))
        self.tensors[number] = tensor.detach().to("cpu", copy=copy).contiguous()
        return number

    def describe_tensor(self, tensor: Tensor) -> list[Any]:
        if tensor.is_sparse:  # such as SGD's momentum of a sparse embedding
            coalesced = tensor.detach().coalesce()  # Each step appends its rows to the momentum.
            parts = coalesced.indices(), coalesced.values(), list(tensor.shape)
            return ["sparse", list(map(self.describe, parts))]
        number = self.stored(tensor, copy=self.lent is None or self.lent.pop(id(tensor), None) is not tensor)
        if tensor.is_cpu:
            return ["host", number]
        is_later = tensor.device in self.devices[1:]
        return [f"device {self.devices.index(tensor.device)}" if is_later else "device", number]

    def describe(self, value: Any) -> Any:
        """Return a plain value as it is, and anything else as [kind, content]. Tensors go to ``tensors``."""
        value = value.item() if isinstance(value, np.generic) else value
        if isinstance(value, _PLAIN):
            return value
        if isinstance(value, _SEQUENCES):
            return ["list" if isinstance(value, list) else "tuple", list(map(self.describe, value))]
        if isinstance(value, Tensor):
            return self.describe_tensor(value)
        if isinstance(value, Mapping):
            if not self.takes_tensor_keys and any(isinstance(key, Tensor) for key in value):
                raise ModelError(f"{self.name} has a tensor as a key, which equals no other. Use key.item().")
            return ["dict", list(map(self.describe, value.items()))]
        if type(value) is np.ndarray and value.dtype.kind in "biuf" and value.itemsize <= 8:
            native = value.astype(value.dtype.newbyteorder("="), order="C")
            return ["array", self.stored(torch.from_numpy(native), copy=False)]
        of_dtype = f" of {value.dtype}" if isinstance(value, np.ndarray) else ""
        raise ModelError(
            f"{self.name} holds a {type(value).__name__}{of_dtype}. Store tensors, NumPy arrays of real "
            "numbers, numbers and strings, also in lists and dictionaries, such as the state_dict() of an "
            "optimiser."
        )


def unpack_state(tensors: State, devices: Sequence[torch.device], lent: Lent | None = None) -> dict[Any, Any]:
    """Return a new copy of a packed state. A GPU's tensors go to its position in ``devices``, or the last.

    With ``lent``, the caller gives up ``tensors``. Those of the host are then noted there, and not copied.
    """

    return dict(_build(tensors, devices, lent, json.loads(_text_of(tensors)))) if tensors else {}


def _build(tensors: State, devices: Sequence[torch.device], lent: Lent | None, described: Any) -> Any:
    if not isinstance(described, list):
        return described
    kind, content = described
    build = partial(_build, tensors, devices, lent)
    if kind in _CONTAINERS:
        return _CONTAINERS[kind](map(build, content))
    if kind == "sparse":
        indices, values, shape = map(build, content)
        return torch.sparse_coo_tensor(indices, values, shape, check_invariants=False)
    if kind in ("host", "array"):
        tensor = tensors[content].to("cpu", copy=lent is None)
        if lent is not None:
            lent[id(tensor)] = tensor
        return tensor if kind == "host" else tensor.numpy()
    position = int(kind.removeprefix("device") or 0)
    return tensors[content].to(devices[min(position, len(devices) - 1)], copy=True)


def updated(old: State, new: State, dropped: State | None = None) -> dict[str, Tensor]:
    """Return packed ``old`` without the keys of ``dropped``, and with ``new``. No tensor is copied."""
    tensors: dict[str, Tensor] = {}

    dropped_keys = _items_of(dropped or {})
    items = {key: (item, old) for key, item in _items_of(old).items() if key not in dropped_keys}
    items |= {key: (item, new) for key, item in _items_of(new).items()}
    described = [_renumbered(item, source, tensors) for item, source in items.values()]
    return _with_structure(tensors, ["dict", described]) if described else {}


def _renumbered(described: Any, source: State, tensors: dict[str, Tensor]) -> Any:
    """Add the described tensors of ``source`` to ``tensors``, and return their description there."""
    if not isinstance(described, list):
        return described
    kind, content = described
    if isinstance(content, list):
        return [kind, [_renumbered(part, source, tensors) for part in content]]
    number = str(len(tensors))
    tensors[number] = source[content]
    return [kind, number]


def is_finite(packed: State) -> bool:
    """Return whether a packed dictionary holds neither NaN nor infinity."""
    special_numbers = list[str]()
    json.loads(_text_of(packed), parse_constant=special_numbers.append)
    for tensor in packed.values():
        # A finite sum proves finite terms, and takes no temporary of their size.
        may_fail = tensor.is_complex() or (tensor.is_floating_point() and not isfinite(tensor.sum().item()))
        if may_fail and not tensor.isfinite().all():
            return False
    return not special_numbers


def packed_bytes(packed: State) -> int:
    """Return the size of a packed dictionary."""
    return sum(tensor.nbytes for tensor in packed.values())


def _with_structure(tensors: dict[str, Tensor], described: object) -> dict[str, Tensor]:
    text = bytearray(json.dumps(described).encode())
    return tensors | {_STRUCTURE: torch.frombuffer(text, dtype=torch.uint8)}


def _text_of(packed: State) -> bytes:
    return packed[_STRUCTURE].cpu().numpy().tobytes()


def _items_of(packed: State) -> dict[str, Any]:
    """Return the description ``["tuple", [key, value]]`` of each entry, by the text of its key."""
    _, items = json.loads(_text_of(packed)) if packed else (None, [])
    return {repr(key): [kind, [key, value]] for kind, (key, value) in items}
