"""Tensors that rearrange the elements of others, described in JSON, so that they can be made again later.

A layout is one of these:

    "key"                                                            the tensor of that name
    {"cat": [LAYOUT, ...], "dim": 0}                                 torch.cat
    {"view": LAYOUT, "shape": [...], "strides": [...], "offset": 0}  torch.as_strided of a contiguous tensor
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.checkpoint.lazy import LazyTensor, read_range
from hpc_fl.errors import CheckpointError

Layout: TypeAlias = str | dict[str, Any]
_Tensors: TypeAlias = Mapping[str, Tensor]


def layouts_of(convert: Callable[[dict[str, Tensor]], _Tensors], state: _Tensors) -> dict[str, Layout]:
    """Return the layout of each tensor that ``convert`` makes from ``state``, whose values are not read.

    Raises:
        CheckpointError: If a tensor is computed, and not only rearranged.
    """
    recorder = _Recorder()
    blanks = {}
    for key, tensor in state.items():
        blanks[key] = torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
        recorder.note(blanks[key], key)
    with recorder:
        converted = convert(blanks)

    layouts = {}
    for key, tensor in converted.items():
        if (layout := recorder.layout(tensor)) is None:
            raise CheckpointError(f"{key} is computed from the model's tensors, and is no part of them")
        layouts[key] = layout
    return layouts


class _Recorder(TorchDispatchMode):
    """Follows meta tensors through copies and concatenations. A view's strides say the rest."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._storages: dict[int, tuple[torch.UntypedStorage, Tensor, Layout]] = {}

    def note(self, tensor: Tensor, layout: Layout) -> None:
        """Remember the layout of a new tensor, unless its storage has the elements in another order."""
        if tensor.is_contiguous():
            storage = tensor.untyped_storage()
            self._storages[id(storage)] = storage, tensor.detach(), layout

    def layout(self, tensor: Tensor) -> Layout | None:
        """Return the layout of a noted tensor or of a view of one, and None for any other."""
        if (noted := self._storages.get(id(tensor.untyped_storage()))) is None:
            return None
        _, base, layout = noted
        if tensor.dtype != base.dtype:
            return None
        if tensor.shape == base.shape and tensor.is_contiguous():
            return layout
        strides = list(tensor.stride())
        return {
            "view": layout,
            "shape": list(tensor.shape),
            "strides": strides,
            "offset": tensor.storage_offset(),
        }

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        operator = func.overloadpacket
        if operator is torch.ops.aten.clone and (layout := self.layout(args[0])) is not None:
            self.note(result, layout)
        elif operator in (torch.ops.aten.cat, torch.ops.aten.stack):
            dim = args[1] if len(args) > 1 else 0
            parts = args[0] if operator is torch.ops.aten.cat else [part.unsqueeze(dim) for part in args[0]]
            layouts = [self.layout(part) for part in parts]
            if None not in layouts:
                self.note(result, {"cat": layouts, "dim": dim})
        elif func._schema.is_mutable and isinstance(args[0], Tensor):  # Its values are no longer the model's.
            self._storages.pop(id(args[0].untyped_storage()), None)
        return result


def rearrange(layout: Layout, state: _Tensors) -> Tensor:
    """Return the tensor that ``layout`` describes. It is lazy, unless it is one of ``state``."""
    if isinstance(layout, str):
        return state[layout]
    if "cat" in layout:
        parts = [rearrange(part, state) for part in layout["cat"]]
        blanks = [torch.empty(part.shape, dtype=part.dtype, device="meta") for part in parts]
        blank = torch.cat(blanks, layout["dim"])
        return _lazy(blank.shape, parts[0].dtype, lambda: torch.cat(list(map(_read, parts)), layout["dim"]))

    base = rearrange(layout["view"], state)
    shape = layout["shape"]
    strides = layout["strides"]
    start = layout["offset"]
    # Only the span that the view covers is read, such as one expert of many.
    stop = start + 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    return _lazy(
        shape, base.dtype, lambda: read_range(base, start, stop).contiguous().as_strided(shape, strides)
    )


def _read(tensor: Tensor) -> Tensor:
    return read_range(tensor, 0, tensor.numel()).view(tensor.shape)


def _lazy(shape: Sequence[int], dtype: torch.dtype, make: Callable[[], Tensor]) -> LazyTensor:
    """Return a tensor that is made when it is first read, and freed when its last element has been read."""
    values: Tensor | None = None

    def read(start: int, stop: int) -> Tensor:
        nonlocal values
        flat = make().reshape(-1) if values is None else values
        values = flat if stop < prod(shape) else None
        return flat[start:stop]

    return LazyTensor(shape, dtype, read)
