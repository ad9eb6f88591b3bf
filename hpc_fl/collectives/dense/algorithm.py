"""The MPI library's own allreduce, and what those written in Python share: checks, queue, messages."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, Final, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.collective import Handle, Lane
from hpc_fl.collectives.dense.chunked import ChunkedStaging
from hpc_fl.comm.buffers import DeviceBufferError, host_array, is_device_buffer, is_split, unusable
from hpc_fl.comm.mirror import device_tensor
from hpc_fl.comm.staging import on_host
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.telemetry.ledger import Ledger

Floats: TypeAlias = NDArray[np.float32]
TAG: Final = 0x4446
"""Of all messages of these algorithms, so that they meet no others of the same transport."""
_NOT_FLOAT32: Final = "this allreduce adds float32; convert it with x.float()"
_WITHOUT_NAP: Final = 5
_FIRST_NAP: Final = 10e-6
_LONGEST_NAP: Final = 100e-6
_LOOKS: Final = 700
"""Which take a tenth of a second."""

_abandoned: Final[list[object]] = []


def dense_bytes(n: int, ranks: int, itemsize: int = 4) -> int:
    """Bytes that one rank sends to allreduce ``n`` elements: 2 (P-1)/P * n * itemsize, the ring's (rounded
    up).

    Patarasuk, Yuan: Bandwidth optimal all-reduce algorithms for clusters of workstations, 2009. No algorithm
    sends less.
    """
    return -(-2 * (ranks - 1) * n * itemsize // ranks)


class DenseAllreduce:
    """Sums with :meth:`Transport.allreduce`, for any buffer and dtype that the transport accepts.

    ``allreduce`` stages a long device buffer in chunks, unless the transport reads device memory directly.
    ``start`` stages it whole. The ledger is charged :func:`dense_bytes`, a lower bound of what MPI sends.
    """

    name = "dense"

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._transport, self._ledger = transport, ledger
        self._staging = ChunkedStaging(transport)
        self._needs_staging = is_split if getattr(transport, "direct_device", False) else is_device_buffer

    def allreduce(self, buffer: Tensor) -> None:
        n, staging = self._charge(buffer), self._staging
        if n > staging.chunk and staging.cuts(n, staged=self._needs_staging(buffer)):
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
    for other buffers. ``start`` runs in a background thread, after all earlier calls. The ledger is charged
    the exact bytes of the messages, as "allreduce".
    """

    name: str
    chunkable: ClassVar[bool] = False
    """Whether ``_sum`` may be called on each chunk of a buffer, and be skipped on a single rank."""

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._transport, self._ledger = transport, ledger
        self._lane = Lane(self.name)
        self._staging = ChunkedStaging(transport)

    def allreduce(self, buffer: Tensor) -> None:
        self._lane.run(self._job(buffer))

    def start(self, buffer: Tensor) -> Handle:
        return self._lane.submit(self._job(buffer))

    def _job(self, buffer: Tensor) -> Callable[[], None]:
        """Validate the buffer in the calling thread, and return the function that sums it."""
        try:
            array = floats(buffer)
        except DeviceBufferError:
            if device_tensor(buffer).dtype != torch.float32:
                raise unusable(buffer, _NOT_FLOAT32) from None
        else:
            if len(array) <= self._staging.chunk:
                return lambda: self._sum(array)
        return lambda: self._sum_staged(buffer)

    def _sum_staged(self, buffer: Tensor) -> None:
        if self.chunkable:
            self._staging.reduce(buffer, lambda chunk: self._sum(floats(chunk)))
        else:
            with on_host(buffer) as host:
                self._sum(floats(host))

    @abstractmethod
    def _sum(self, array: Floats) -> None:
        """Sums ``array`` (n,) in place over the ranks, and charges the ledger."""

    def _send(self, part: NDArray[Any], dest: int) -> Request | None:
        return self._transport.isend(part, dest, TAG) if len(part) else None

    def _receive(self, part: NDArray[Any], source: int) -> Request | None:
        return self._transport.irecv(part, source, TAG, "no") if len(part) else None


def floats(buffer: Tensor) -> Floats:
    """The memory of a CPU tensor of float32, flat. Raises :class:`TransportError` for anything else."""
    array = host_array(buffer, written=True)
    if array.dtype != np.float32:
        raise unusable(buffer, _NOT_FLOAT32)
    return array.reshape(-1)


def wait_all(*requests: Request | None) -> None:
    """Returns when all are complete; None stands for an empty message, which is not sent.

    Polls with naps, which grow: at 1 Gbit/s MPI need not look more often, and ranks that look all the time
    take the cores from those that add. What takes long is waited for as the transport does it.
    """
    for request in requests:
        if request is None:
            continue
        looks, nap = 0, _FIRST_NAP
        while not request.done():
            looks += 1
            if looks > _LOOKS:
                request.wait()
                break
            if looks > _WITHOUT_NAP:
                time.sleep(nap)
                nap = min(2 * nap, _LONGEST_NAP)


@contextmanager
def kept_if_it_fails(*under_way: object) -> Iterator[None]:
    """After a failure MPI may still use the buffers of ``under_way``: they are then kept for good."""
    try:
        yield
    except BaseException:
        _abandoned.append(under_way)
        raise


def cut(n: int, parts: int) -> Sequence[slice]:
    """0 to n in ``parts`` slices, whose lengths differ by one at most."""
    return [slice(i * n // parts, (i + 1) * n // parts) for i in range(parts)]


def length(part: slice) -> int:
    """The elements of a slice."""
    n: int = part.stop - part.start
    return n
