"""The assignment of a flat vector's elements to devices."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor

from hpc_fl.core.multidevice.tensor import DeviceSpan, MultiDeviceTensor, from_parts


@dataclass(frozen=True, init=False)
class DeviceLayout:
    """Consecutive spans that cover a vector. A layout with one span allocates plain tensors.

    Args:
        spans: At least one span. The first starts at 0, and each of the others where the previous one stops.

    Raises:
        ValueError: If the spans are not consecutive.
    """

    spans: tuple[DeviceSpan, ...]

    def __init__(self, spans: Iterable[DeviceSpan]) -> None:
        spans = tuple(DeviceSpan(start, stop, _indexed(device)) for start, stop, device in spans)
        starts = [0, *(span.stop for span in spans[:-1])]
        if [span.start for span in spans] != starts or any(span.length < 0 for span in spans):
            raise ValueError(f"A layout needs consecutive spans that start at 0, got {spans}.")
        # Empty spans are dropped, but an empty vector keeps one, which names its device.
        object.__setattr__(self, "spans", tuple(span for span in spans if span.length) or spans[:1])

    @classmethod
    def of(cls, pieces: Iterable[tuple[int, torch.device | str]]) -> DeviceLayout:
        """Build a layout from (length, device) pairs, merging neighbours on one device."""
        pieces = list(pieces)
        spans: list[DeviceSpan] = []
        stop = 0
        for length, name in [piece for piece in pieces if piece[0]] or pieces[:1]:
            device = _indexed(name)
            start = stop
            if spans and spans[-1].device == device:  # Replace the previous span by a longer one.
                start = spans.pop().start
            stop += length
            spans.append(DeviceSpan(start, stop, device))
        return cls(spans)

    @property
    def n(self) -> int:
        """The number of elements."""
        return self.spans[-1].stop

    @property
    def devices(self) -> tuple[torch.device, ...]:
        """The distinct devices, in order of first use."""
        return tuple(dict.fromkeys(span.device for span in self.spans))

    def __getitem__(self, elements: slice) -> DeviceLayout:
        """Return the layout of ``vector[elements]``. The step must be 1."""
        start, stop, step = elements.indices(self.n)
        if step != 1:
            raise ValueError(f"A layout can only be sliced with a step of 1, got {step}.")

        def shifted(position: int) -> int:
            return max(0, min(position, stop) - start)

        return DeviceLayout(
            DeviceSpan(shifted(span.start), shifted(span.stop), span.device) for span in self.spans
        )

    def __add__(self, other: DeviceLayout) -> DeviceLayout:
        """Return the layout of the concatenation of two vectors."""
        return DeviceLayout.of((span.length, span.device) for span in self.spans + other.spans)

    def empty(self, *leading: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Allocate a tensor of shape (*leading, n) with contiguous parts and one allocation per device."""
        if len(self.spans) == 1:
            return torch.empty((*leading, self.n), dtype=dtype, device=self.spans[0].device)
        # Each device's allocation is cut into a block for each of its spans, which take them in order.
        blocks = {}
        for device in self.devices:
            sizes = [prod(leading) * span.length for span in self.spans if span.device == device]
            blocks[device] = iter(torch.empty(sum(sizes), dtype=dtype, device=device).split_with_sizes(sizes))
        return from_parts(
            [next(blocks[span.device]).view(*leading, span.length).detach() for span in self.spans]
        )

    def zeros(self, *leading: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Like :meth:`empty`, but filled with zeros."""
        return self.empty(*leading, dtype=dtype).zero_()

    def distribute(self, tensor: Tensor) -> Tensor:
        """Return a copy of ``tensor`` (..., n) in this layout.

        Raises:
            ValueError: If the last dimension is not ``n``.
        """
        if tensor.shape[-1:] != (self.n,):
            raise ValueError(f"Expected a last dimension of {self.n}, got shape {tuple(tensor.shape)}.")
        return self.empty(*tensor.shape[:-1], dtype=tensor.dtype).copy_(tensor.detach())


def _indexed(name: torch.device | str) -> torch.device:
    """Resolve ``cuda`` to the current GPU, so that a layout means the same in every thread."""
    device = torch.device(name)
    if device.type == "cuda" and device.index is None:
        return torch.device("cuda", torch.cuda.current_device())
    return device


def layout_of(tensor: Tensor) -> DeviceLayout:
    """Return the layout of a split tensor's split dimension, or of a plain tensor's last dimension."""
    if isinstance(tensor, MultiDeviceTensor):
        return DeviceLayout(tensor.spans)
    return DeviceLayout([DeviceSpan(0, tensor.shape[-1] if tensor.ndim else 1, tensor.device)])


def place_like(tensor: Tensor, reference: Tensor) -> Tensor:
    """Move ``tensor`` to the device or devices of ``reference``. Use it for ``tensor.to(reference.device)``.

    Args:
        tensor: The tensor to move. It keeps its dtype.
        reference: A plain or split tensor.

    Returns:
        A tensor that is split like ``reference`` if their trailing dimensions match, and otherwise one on
        ``reference.device``. It is ``tensor`` itself if nothing has to move.
    """
    if _placement(tensor) == _placement(reference):
        return tensor
    return reference.new_empty(tensor.shape, dtype=tensor.dtype).copy_(tensor)


def _placement(tensor: Tensor) -> object:
    if isinstance(tensor, MultiDeviceTensor):
        return tensor.spans, tensor.split_dim - tensor.ndim
    return tensor.device
