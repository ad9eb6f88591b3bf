"""A pinned host copy of a tensor that is on a GPU or split across devices."""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from hpc_fl.comm.buffers import unusable_buffer_error
from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of


def device_tensor(buffer: Any) -> Tensor:
    """Return a detached alias of a tensor or CuPy array. Raises TransportError if it is not contiguous."""
    tensor = buffer.detach() if isinstance(buffer, Tensor) else torch.utils.dlpack.from_dlpack(buffer)
    if not tensor.is_contiguous():
        raise unusable_buffer_error(buffer, "it is not contiguous; pass x.contiguous()")
    return tensor


def gpus_of(tensor: Tensor) -> list[torch.device]:
    """Return the GPUs that store a part of the tensor."""
    return list(dict.fromkeys(part.device for part in parts_of(tensor) if part.is_cuda))


class HostMirror:
    """Host memory with the shape of a device tensor, and non-blocking copies between the two.

    Copies run on each GPU's current stream. The memory comes from torch's cache of pinned blocks, which does
    not reuse a block before its copies have finished.

    Args:
        tensor: A detached tensor on any devices.
        dtype: The dtype of ``host``, by default the tensor's. Conversions run on the device.
    """

    def __init__(self, tensor: Tensor, dtype: torch.dtype | None = None) -> None:
        self._tensor = tensor
        self._gpus = gpus_of(tensor)
        self._events: list[torch.cuda.Event] = []
        self.host = torch.empty(
            tensor.shape, dtype=dtype or tensor.dtype, device="cpu", pin_memory=bool(self._gpus)
        )

    def download(self) -> "HostMirror":
        """Start copying the tensor to ``host``, which must not be read before :meth:`wait`."""
        for part, host in self._pairs():
            host.copy_(part.to(host.dtype), non_blocking=True)
        return self._record()

    def upload(self) -> "HostMirror":
        """Start copying ``host`` to the tensor. ``host`` must not be written before :meth:`wait`."""
        for part, host in self._pairs():
            # A different dtype is copied to the device as it is, so that the conversion runs there.
            source = host if host.dtype == part.dtype else host.to(part.device, non_blocking=True)
            part.copy_(source, non_blocking=True)
        return self._record()

    def wait(self) -> None:
        """Block until the copies that were started have finished."""
        while self._events:
            self._events.pop().synchronize()

    def _pairs(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Pair each device's part of the tensor with the view of ``host`` that mirrors it."""
        parts = parts_of(self._tensor)
        if not isinstance(self._tensor, MultiDeviceTensor):
            return zip(parts, [self.host], strict=True)
        lengths = [span.length for span in self._tensor.spans]
        return zip(parts, self.host.split_with_sizes(lengths, self._tensor.split_dim), strict=True)

    def _record(self) -> "HostMirror":
        self._events += [torch.cuda.current_stream(gpu).record_event() for gpu in self._gpus]
        return self
