"""Copies named tensors to host memory. Those on GPUs are packed into pinned blocks, and not awaited singly.

torch rounds each pinned allocation up to a power of two, so a block for each tensor could take twice the
memory. Freed blocks return to torch's cache of pinned memory, where the next download finds them.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import cache
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.lazy import LazyTensor, Range, concatenated, materialize, read_range
from hpc_fl.comm.mirror import gpus_of
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of
from hpc_fl.core.telemetry.run_warnings import recorded

BLOCK_BYTES: Final = 1 << 26
_ALIGNMENT: Final = 16
"""The size of the largest dtype, complex128."""


class Download:
    """Starts copying ``tensors`` to host memory.

    Args:
        tensors: Tensors on any devices. They may be lazy.
        overlaps: Whether the copies run beside the work that is queued next, on a stream of their own. That
            work must then not write the tensors before :meth:`release`.
    """

    def __init__(self, tensors: Mapping[str, Tensor], *, overlaps: bool = False) -> None:
        self._sources = [tensor for tensor in tensors.values() if _is_packed(tensor)]
        self._blocks = _Blocks(
            sum(_aligned(part.nbytes) for tensor in self._sources for part in parts_of(tensor))
        )
        gpus = dict.fromkeys(gpu for tensor in self._sources for gpu in gpus_of(tensor))
        with ExitStack() as on_streams:
            if overlaps:
                for gpu in gpus:
                    _copy_stream(gpu).wait_stream(torch.cuda.current_stream(gpu))
                    on_streams.enter_context(torch.cuda.stream(_copy_stream(gpu)))
            self._copies = {name: self._copy(tensor) for name, tensor in tensors.items()}
            self._events = {gpu: torch.cuda.current_stream(gpu).record_event() for gpu in gpus}

    def release(self) -> None:
        """Let the work that is queued from now on write or free the tensors. The host does not wait."""
        if self._sources:
            for gpu, event in self._events.items():
                torch.cuda.current_stream(gpu).wait_event(event)
            self._sources = []

    def result(self) -> dict[str, Tensor]:
        """Wait once for each GPU, and return the copies. One that spans several blocks is lazy."""
        for event in self._events.values():
            event.synchronize()
        self._sources = []
        return self._copies

    def _copy(self, tensor: Tensor) -> Tensor:
        if isinstance(tensor, LazyTensor):
            return materialize(tensor)
        if not _is_packed(tensor):
            return tensor.detach().to("cpu", copy=True)
        if isinstance(tensor, MultiDeviceTensor):
            return _joined([self._copy(part) for part in tensor.parts], tensor.split_dim)

        tensor = tensor.detach()
        pieces = list(self._blocks.take(tensor.numel(), tensor.dtype))
        if len(pieces) == 1:
            return pieces[0].view(tensor.shape).copy_(tensor, non_blocking=True)
        sources = tensor.reshape(-1).split_with_sizes([len(piece) for piece in pieces])
        for piece, source in zip(pieces, sources, strict=True):
            piece.copy_(source, non_blocking=True)
        return concatenated([Range(piece, 0, len(piece)) for piece in pieces], tensor.shape)


class _Blocks:
    """Hands out ``nbytes`` of pinned memory in order, and allocates each block when it is reached."""

    def __init__(self, nbytes: int) -> None:
        self._unallocated = nbytes
        self._free = torch.empty(0, dtype=torch.uint8, device="cpu")

    def take(self, count: int, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield vectors that have ``count`` elements together, one from each block that they reach."""
        missing = count * dtype.itemsize
        while missing:
            if not len(self._free):
                self._free = _allocate(min(BLOCK_BYTES, self._unallocated))
                self._unallocated -= len(self._free)
            piece = self._free[:missing]
            self._free = self._free[_aligned(missing) :]
            missing -= len(piece)
            yield piece.view(dtype)


def _is_packed(tensor: Tensor) -> bool:
    """Return whether this is an ordinary tensor with elements on a GPU."""
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter, MultiDeviceTensor) and not tensor.is_quantized
    return is_plain and tensor.is_cuda and tensor.layout == torch.strided and tensor.numel() > 0


def _aligned(nbytes: int) -> int:
    return ceil_div(nbytes, _ALIGNMENT) * _ALIGNMENT


def _allocate(nbytes: int) -> Tensor:
    try:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)
    except RuntimeError:  # Some systems, such as WSL, pin far less memory than they have.
        _warn_of_unpinned()
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")


@cache
def _warn_of_unpinned() -> None:
    text = "no more host memory can be pinned, so training waits for copies from the GPU"
    logging.getLogger(__name__).warning(recorded(text))


@cache
def _copy_stream(gpu: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(gpu)  # type: ignore[no-untyped-call]


def _joined(parts: list[Tensor], dim: int) -> LazyTensor:
    """Return ``torch.cat(parts, dim)`` without reading the parts, which may be lazy."""
    shape = list(parts[0].shape)
    shape[dim] = sum(part.shape[dim] for part in parts)
    # Seen as matrices with the dimensions before ``dim`` as rows, the parts stand side by side.
    widths = [part.shape[dim:].numel() for part in parts]
    width = sum(widths)
    if width == torch.Size(shape).numel():
        return concatenated([Range(part, 0, part.numel()) for part in parts], shape)

    def read(start: int, stop: int) -> Tensor:
        first_row = start // width
        end_row = ceil_div(stop, width)
        columns = [
            read_range(part, first_row * part_width, end_row * part_width).view(-1, part_width)
            for part, part_width in zip(parts, widths, strict=True)
        ]
        skipped = first_row * width
        return torch.cat(columns, 1).view(-1)[start - skipped : stop - skipped]

    return LazyTensor(shape, parts[0].dtype, read)
