"""Show ``torch.compile`` which tensors of a flat buffer on a GPU are not aligned.

The buffer has no padding, so one odd-sized tensor shifts all later ones. Inductor's GPU kernels load 16 bytes
at a time from a parameter or buffer whose *storage offset* is a multiple of 16 bytes, and never check its
address. A misaligned tensor therefore gets a storage that begins two elements before it.
"""

import sys
from collections.abc import Sequence
from hashlib import sha256
from importlib import import_module
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.flat.segments import Segment
from hpc_fl.core.multidevice import DeviceLayout, MultiDeviceTensor

ALIGNMENT: Final = 16
_OFFSET: Final = 2
"""The storage offset that marks a tensor as misaligned. ``view_as_complex`` needs an even one."""
_MARGIN: Final = 128
"""Unused elements before a buffer. Their 512 bytes keep the alignment of torch's GPU allocator."""
ROOM: Final = 8
"""Unused elements after a buffer on one device, in which a dense exchange can send its totals."""


def allocate(layout: DeviceLayout, segments: Sequence[Segment], dtype: torch.dtype) -> Tensor:
    """Allocate the flat buffer (n,), with room for an offset of its first tensor if any may need one."""
    device = layout.spans[0].device
    if len(layout.spans) > 1:
        return layout.empty()
    is_aligned = not any(dtype.itemsize * segment.start % ALIGNMENT for segment in segments)
    margin = _MARGIN if device.type == "cuda" and not is_aligned else 0
    return torch.empty(margin + layout.n + ROOM, dtype=dtype, device=device)[margin:-ROOM]


def storage_offsets(values: Tensor, segments: Sequence[Segment]) -> dict[str, int]:
    """Return, by name, the offset in elements of each tensor that Inductor must not take for aligned.

    Layers that are compiled one by one share their code if their shapes are equal, whatever their offsets.
    An aligned tensor therefore also gets an offset if a misaligned one has its shape. So does a tensor at
    which another's storage would begin, because ``torch.export`` takes storages with one address for one.
    """
    views = {segment.name: segment.of(values) for segment in segments if segment.dtype == values.dtype}
    views = {
        name: view for name, view in views.items() if view.is_cuda and not isinstance(view, MultiDeviceTensor)
    }
    misaligned_shapes = {view.shape for view in views.values() if view.data_ptr() % ALIGNMENT}

    # An offset moves a storage's beginning backwards, perhaps onto an earlier tensor. So go from last to
    # first, and collect those addresses in `beginnings`. A view at the very start has no room before it.
    offsets = dict[str, int]()
    beginnings = set[int]()
    for name, view in reversed(views.items()):
        if (view.shape in misaligned_shapes or view.data_ptr() in beginnings) and view.storage_offset():
            offsets[name] = min(_OFFSET, int(view.storage_offset()))  # A split buffer has no margin.
            beginnings.add(view.data_ptr() - view.itemsize * offsets[name])
    return offsets


def is_shifted(tensor: Tensor) -> bool:
    """Return whether a tensor has an offset of :func:`storage_offsets`, and fills the rest of its storage."""
    if not (tensor.is_cuda and tensor.layout == torch.strided and 0 < tensor.storage_offset() <= _OFFSET):
        return False
    storage = tensor.untyped_storage()  # A slice of another storage cannot be resized.
    offset_bytes = tensor.itemsize * int(tensor.storage_offset())
    return not storage.resizable() and storage.nbytes() == tensor.nbytes + offset_bytes


def forget_compiled_code(offsets: dict[str, int]) -> None:
    """Make ``torch.compile`` compile again, because neither its guards nor its cache keys cover offsets.

    This drops the process's compiled code, and changes the tag of the cache on disk. A program that runs
    again gets the same tags, and so still finds its kernels there.
    """
    # Nothing is compiled before Dynamo is imported, which takes seconds, perhaps in another thread.
    if (reset := getattr(sys.modules.get("torch._dynamo"), "reset_code_caches", None)) is not None:
        reset()
    config = import_module("torch.compiler.config")
    if (entry := config._config.get("cache_key_tag")) is not None:
        tag = sha256(f"{config.cache_key_tag}{offsets}".encode()).hexdigest()
        # An assignment holds for this thread only, and autograd's thread compiles the backward pass.
        config.cache_key_tag = entry.env_value_default = tag  # type: ignore[attr-defined]
