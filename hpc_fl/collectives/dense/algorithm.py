"""The MPI library's allreduce, and the base class and helpers of the allreduces written in Python.

To *stage* a device buffer is to copy it to host memory, reduce it there and copy the result back.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, Final, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.collective import CollectiveQueue, Handle
from hpc_fl.collectives.dense.chunked import ChunkedStaging
from hpc_fl.comm.buffers import (
    DeviceBufferError,
    host_array,
    is_device_buffer,
    is_split,
    unusable_buffer_error,
)
from hpc_fl.comm.mirror import device_tensor
from hpc_fl.comm.staging import on_host, reduces_device_memory, uses_nccl
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.core.telemetry.ledger import Ledger

Floats: TypeAlias = NDArray[np.float32]
TAG: Final = 0x4446
"""The tag of these algorithms' messages, which separates them from other traffic on the transport."""
STREAMED_FROM: Final = 1 << 22
"""The number of elements from which a result is written past the cache, in which it would not stay."""
_NOT_FLOAT32: Final = "this allreduce adds float32; convert it with x.float()"
_BUSY_POLLS: Final = 5
_MIN_SLEEP: Final = 10e-6
_MAX_SLEEP: Final = 100e-6
_MAX_POLLS: Final = 700
"""Polls before falling back to a blocking wait. They take about a tenth of a second."""

_abandoned: Final[list[object]] = []


def dense_bytes(n: int, ranks: int, itemsize: int = 4) -> int:
    """Return the bytes that one rank sends in a bandwidth-optimal allreduce: 2 (P-1)/P * n * itemsize.

    The ring attains this lower bound (Patarasuk, Yuan: Bandwidth optimal all-reduce algorithms for clusters
    of workstations, 2009). The result is rounded up.

    Args:
        n: The number of elements.
        ranks: The number of ranks, P.
        itemsize: Bytes per element on the wire.
    """
    return -(-2 * (ranks - 1) * n * itemsize // ranks)


class DenseAllreduce:
    """The transport's own allreduce (MPI's, gloo's or NCCL's), for any buffer and dtype that it accepts.

    ``allreduce`` stages a long device buffer in chunks, unless the transport sums it on the device.
    ``start`` stages it whole. The ledger is charged :func:`dense_bytes`, a lower bound of what MPI sends.

    Args:
        transport: The ranks.
        ledger: Counts the bytes sent.
    """

    name = "dense"

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._transport = transport
        self._ledger = ledger
        self._staging = ChunkedStaging(transport)
        # A test of a buffer. A transport that sums on the GPU needs a host copy only of a split buffer.
        self._needs_staging = is_split if reduces_device_memory(transport) else is_device_buffer
        self._nccl = uses_nccl(transport)

    def allreduce(self, buffer: Tensor) -> None:
        n = self._charge(buffer)
        staging = self._staging
        if n > staging.chunk and not self._nccl and staging.cuts(n, staged=self._needs_staging(buffer)):
            staging.reduce(buffer, self._transport.allreduce)
        else:
            self._transport.allreduce(buffer)

    def start(self, buffer: Tensor) -> Handle:
        self._charge(buffer)
        return self._transport.iallreduce(buffer)

    def _charge(self, buffer: Tensor) -> int:
        """Charge the ledger for one allreduce, and return the number of elements."""
        n = buffer.numel()
        self._ledger.add("allreduce", dense_bytes(n, self._transport.size, buffer.element_size()))
        return n


class Algorithm(ABC):
    """Base class of the :class:`Collective` allreduces that are built from point-to-point messages.

    They accept contiguous float32 tensors on any devices, add on the host, and raise :class:`TransportError`
    for other buffers. ``start`` runs in a background thread, after all earlier calls. The first ``start``
    waits for all ranks and duplicates the transport, because that thread's messages would otherwise match
    those of other collectives in flight. The ledger is charged the exact bytes of the messages, as
    "allreduce".
    """

    name: str
    chunkable: ClassVar[bool] = False
    """Whether ``_sum`` may be called on each chunk of a buffer, and be skipped on a single rank."""

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._transport = transport
        self._ledger = ledger
        self._lane = CollectiveQueue(self.name)
        self._staging = ChunkedStaging(transport)
        self._owns_transport = False

    def allreduce(self, buffer: Tensor) -> None:
        self._lane.run(self._job(buffer))

    def start(self, buffer: Tensor) -> Handle:
        job = self._job(buffer)
        if not self._owns_transport:
            self._transport = self._staging.transport = self._transport.dup()
            self._owns_transport = True
        return self._lane.submit(job)

    def close(self) -> None:
        """Wait for the calls in flight and free all resources. Every rank must call this."""
        self._lane.close()
        if self._owns_transport:
            self._transport.close()

    def _job(self, buffer: Tensor) -> Callable[[], None]:
        """Validate the buffer in the calling thread, and return the function that sums it."""
        try:
            array = floats(buffer)
        except DeviceBufferError:  # The buffer is not in host memory, so it will be copied there.
            if device_tensor(buffer).dtype != torch.float32:
                raise unusable_buffer_error(buffer, _NOT_FLOAT32) from None
        else:
            # A longer host buffer takes the staged path too, because other ranks may cut theirs into chunks.
            if len(array) <= self._staging.chunk:
                return lambda: self._sum(array)
        return lambda: self._sum_staged(buffer)

    def _sum_staged(self, buffer: Tensor) -> None:
        """Sum a buffer on any device through host memory, chunk by chunk if the algorithm allows that."""
        if self.chunkable:
            self._staging.reduce(buffer, lambda chunk: self._sum(floats(chunk)))
        else:
            with on_host(buffer) as host:
                self._sum(floats(host))

    @abstractmethod
    def _sum(self, array: Floats) -> None:
        """Sum ``array`` (n,) over the ranks in place, and count the bytes in the ledger."""

    def _send(self, part: NDArray[Any], dest: int) -> Request | None:
        return self._transport.isend(part, dest, TAG) if len(part) else None

    def _receive(self, part: NDArray[Any], source: int) -> Request | None:
        return self._transport.irecv(part, source, TAG, "no") if len(part) else None


def floats(buffer: Tensor) -> Floats:
    """Return a flat NumPy view of a float32 CPU tensor. Raise :class:`TransportError` for other buffers."""
    array = host_array(buffer, written=True)
    if array.dtype != np.float32:
        raise unusable_buffer_error(buffer, _NOT_FLOAT32)
    return array.reshape(-1)


def wait_all(*requests: Request | None) -> None:
    """Block until all requests are complete, skipping None, which stands for an empty message.

    Polls with exponential backoff: at 1 Gbit/s MPI needs no faster progress, and busy polling would take
    cores from the ranks that are adding. Long waits, and waits that do not spin, use the transport's own.
    """
    for request in requests:
        if request is None:
            continue
        if getattr(request, "sleeps_while_waiting", False):
            request.wait()
            continue
        polls = 0
        delay = _MIN_SLEEP
        while not request.done():
            polls += 1
            if polls > _MAX_POLLS:
                request.wait()
                break
            if polls > _BUSY_POLLS:
                time.sleep(delay)
                delay = min(2 * delay, _MAX_SLEEP)


@contextmanager
def keep_alive_on_error(*in_flight: object) -> Iterator[None]:
    """Keep ``in_flight`` alive forever if the block raises, because MPI may still use its buffers."""
    try:
        yield
    except BaseException:
        _abandoned.append(in_flight)
        raise


def cut(n: int, parts: int) -> Sequence[slice]:
    """Split ``range(n)`` into ``parts`` slices whose lengths differ by at most one."""
    return [slice(i * n // parts, (i + 1) * n // parts) for i in range(parts)]


def length(part: slice) -> int:
    """Return the number of elements in a slice."""
    n: int = part.stop - part.start
    return n
