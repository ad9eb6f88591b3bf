"""Reduce a device buffer on the host in chunks, so that the copies overlap with the network.

::

    device to host   0  1  2  3
    allreduce           0  1  2  3
    host to device         0  1  2  3

Only a few chunks are in pinned memory at a time, whatever the size of the buffer.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.buffers import is_device_buffer
from hpc_fl.comm.mirror import HostMirror, device_tensor, gpus_of
from hpc_fl.comm.transport import Transport

CHUNK_PER_RANK: Final = 1 << 18
"""Elements of a chunk for each rank, counting at least four ranks. A ring step then sends 1 MB or more."""


class ChunkedStaging:
    """Runs an element-wise host allreduce on buffers that may be on any devices, differently on each rank.

    All ranks must cut at the same places. They decide once, at the first buffer that is longer than a chunk:
    if no rank stages that buffer, buffers are never cut, so a job on CPUs keeps its order of additions.

    Args:
        transport: The ranks of the allreduce.
        dtype: The dtype that is copied to and from the host, by default the buffer's.
    """

    def __init__(self, transport: Transport, dtype: torch.dtype | None = None) -> None:
        self.transport = transport
        self._dtype = dtype
        self.chunk = CHUNK_PER_RANK * max(4, transport.size)
        self._cuts: bool | None = None
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def cuts(self, n: int, *, staged: bool) -> bool:
        """Return whether all ranks cut a buffer of ``n`` elements. Every rank must call it."""
        if n <= self.chunk or self.transport.size == 1:
            return False
        if self._cuts is None:
            votes = np.array([staged], np.int32)
            self.transport.allreduce(votes, "max")
            self._cuts = bool(votes[0])
        return self._cuts

    def reduce(self, buffer: Tensor, allreduce: Callable[[Tensor], None]) -> None:
        """Apply the in-place ``allreduce`` to each chunk in host memory. Every rank must call it."""
        flat = device_tensor(buffer).view(-1)
        staged = is_device_buffer(buffer)
        n = flat.numel()
        # The max gives an empty buffer one empty chunk.
        step = self.chunk if self.cuts(n, staged=staged) else max(n, 1)
        chunks = [flat[start : start + step] for start in range(0, max(n, 1), step)]
        if not staged:
            for chunk in chunks:
                allreduce(chunk)
        elif self.transport.size > 1:
            with self._copy_streams(gpus_of(flat)):
                self._pipeline(chunks, allreduce)

    def _pipeline(self, chunks: Sequence[Tensor], allreduce: Callable[[Tensor], None]) -> None:
        """Reduce the chunks in order, while the next one is downloaded and the previous one is uploaded."""
        downloads = map(self._download, chunks)
        current = next(downloads, None)
        while current is not None:
            following = next(downloads, None)
            current.wait()
            widened = current.host.to(chunks[0].dtype)
            allreduce(widened)
            # Without a narrower dtype, both are one tensor and nothing is copied.
            current.host.copy_(widened)
            current.upload()
            current = following

    def _download(self, chunk: Tensor) -> HostMirror:
        """Start copying a chunk to the host. A narrower dtype first clamps the chunk, to avoid infinities."""
        if self._dtype is not None:
            largest = torch.finfo(self._dtype).max
            chunk.clamp_(-largest, largest)
        return HostMirror(chunk, self._dtype).download()

    @contextmanager
    def _copy_streams(self, gpus: Sequence[torch.device]) -> Iterator[None]:
        """Switch to side streams, so that copies do not queue behind a concurrent backward pass."""
        with ExitStack() as stack:
            for gpu in gpus:
                if gpu not in self._streams:
                    self._streams[gpu] = torch.cuda.Stream(gpu)  # type: ignore[no-untyped-call]
                stream = self._streams[gpu]
                stream.wait_stream(torch.cuda.current_stream(gpu))
                stack.enter_context(torch.cuda.stream(stream))
                stack.callback(stream.synchronize)
            yield
