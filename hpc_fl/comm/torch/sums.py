"""The allreduce of one group: host buffers as messages, and long GPU buffers through NCCL."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from hpc_fl.comm import buffers
from hpc_fl.comm.staging import on_host
from hpc_fl.comm.torch.algorithms import Array, Relay, allgather, ring_allreduce, tree_allreduce
from hpc_fl.comm.torch.backend_requests import BackendRequest
from hpc_fl.comm.torch.device_messages import MIXED_DEVICES, SHARED_GPU
from hpc_fl.comm.torch.group import FEW_RANKS, Group
from hpc_fl.comm.torch.link import FRAME_BYTES
from hpc_fl.comm.torch.mailbox import Channel
from hpc_fl.comm.torch.nccl import CONTROL_BYTES, FOREVER, Nccl, PostedTensor, digest
from hpc_fl.comm.torch.steps import Steps
from hpc_fl.comm.transport import Buffer, ReduceOp, Request, RequestGroup
from hpc_fl.core.multidevice import parts_of
from hpc_fl.errors import TransportError

_WHAT: Final = "allreduce"
_OPS: Final = buffers.Operations[tuple[np.ufunc, Any]](
    sum=(np.add, dist.ReduceOp.SUM),
    min=(np.minimum, dist.ReduceOp.MIN),
    max=(np.maximum, dist.ReduceOp.MAX),
    prod=(np.multiply, dist.ReduceOp.PRODUCT),
)
_BACKEND_DTYPES: Final = frozenset(("float32", "float64", "int8", "uint8", "int32", "int64"))
"""The reducible dtypes that NCCL has."""
SHORT_BYTES: Final = 48 << 10
"""The ranks gather their whole buffers if that comes to at most this many bytes."""


class Sums:
    """The allreduces of `group`.

    Where NCCL is usable, the ranks first compare where their buffers are.
    """

    def __init__(self, group: Group, nccl: Nccl | None) -> None:
        self._group = group
        self._nccl = nccl
        self._lane: ThreadPoolExecutor | None = None
        self._last: Future[None] | None = None

    def start(self, buf: Buffer, op: ReduceOp, *, blocking: bool) -> Request:
        """Start an allreduce. With `blocking`, the caller waits next, so no background thread is needed.

        Raises DeviceBufferError for a device buffer that NCCL does not take.
        """
        group = self._group
        nccl = self._nccl
        # From here on, either `posted` is a GPU buffer that NCCL takes, or `array` is a flat host array.
        posted = None if nccl is None else nccl.post(buf)
        if posted is None or not _suits_nccl(posted.tensor):
            posted = None
            array = buffers.host_array(buf, written=True).reshape(-1)
        _ = _OPS[op]  # This rejects an unknown operation, also on a single rank.
        buffers.check_reducible(buf if posted is None else posted.tensor)

        if group.size == 1:
            return RequestGroup([])
        if posted is not None:
            return self._in_order(partial(self._negotiate, posted, op), blocking=blocking)
        # Another rank may have its buffer on a GPU, so a host buffer must join the negotiation too.
        if nccl is not None and array.nbytes > CONTROL_BYTES:
            return self._in_order(partial(self._negotiate, array, op), blocking=blocking)
        return self._sum_on_host(array, op, Channel.COLLECTIVE)

    def close(self) -> None:
        """Free the thread. The group must be closed, so that allreduces in flight fail."""
        if self._lane is not None:
            self._lane.shutdown()

    def _in_order(self, launch: Callable[[], list[Any]], *, blocking: bool) -> Request:
        """Call `launch`, which may wait for other ranks, after the launches of all earlier allreduces."""
        group = self._group
        if error := group.failure(_WHAT):
            raise error
        group.calls.collectives += 1
        assert self._nccl is not None
        request = BackendRequest(_WHAT, group, group.others, self._nccl)

        def run() -> None:
            try:
                request.future.set_result(launch())
            except Exception as error:
                request.future.set_exception(error)

        # A single background thread keeps the order. It is skipped if it is idle and the caller waits anyway.
        if blocking and (self._last is None or self._last.done()):
            run()
        else:
            self._lane = self._lane or ThreadPoolExecutor(1, "hpc_fl allreduce")
            self._last = self._lane.submit(run)
        return request

    def _compare(self, buf: Buffer, op: ReduceOp, layout: int = 0) -> set[int]:
        """Check that all ranks make the same call, and return the set of their layouts.

        A layout is a digest of how a buffer is split across GPUs, or 0 for host memory.
        """
        # Each rank's row is (elements, digest of the dtype and operation, layout).
        table = self._group.allgather(_WHAT, *_signature(buf, op), layout, channel=Channel.SUM)
        _require_same_call(buf, op, table)
        return {row[2] for row in table}

    def _negotiate(self, buf: PostedTensor | Array, op: ReduceOp) -> list[Any]:
        """Launch an allreduce through NCCL if all ranks' buffers are on GPUs, and otherwise on the host."""
        assert self._nccl is not None
        if not isinstance(buf, PostedTensor):
            self._compare(buf, op)
            self._sum_on_host(buf, op, Channel.SUM).wait()
            return []
        parts = parts_of(buf.tensor)
        layout = digest([part.shape for part in parts] if len(parts) > 1 else None)
        if self._compare(buf.tensor, op, layout) != {layout}:
            return self._stage(buf, buf.tensor, op, MIXED_DEVICES)
        return [work for part in parts if part.numel() for work in self._sum_on_gpus(buf, part, op)]

    def _sum_on_gpus(self, posted: PostedTensor, part: Tensor, op: ReduceOp) -> list[Any]:
        assert self._nccl is not None
        call = partial(_allreduce, part.view(-1), op)
        work = self._nccl.launch_on_all(_WHAT, self._group, Channel.SUM, posted, part, call)
        return self._stage(posted, part, op, SHARED_GPU) if work is None else [work]

    def _stage(self, posted: PostedTensor, tensor: Tensor, op: ReduceOp, reason: str) -> list[Any]:
        """Reduce a GPU tensor through a host copy. The list of NCCL works that is returned is empty."""
        assert self._nccl is not None
        self._nccl.notice_staging(reason)
        posted.wait_until_ready()
        with torch.inference_mode(), on_host(tensor) as host:
            self._sum_on_host(buffers.host_array(host).reshape(-1), op, Channel.SUM).wait()
        return []

    def _sum_on_host(self, array: Array, op: ReduceOp, channel: Channel) -> Request:
        group = self._group
        combine, _ = _OPS[op]
        if array.nbytes <= CONTROL_BYTES or array.nbytes * (group.size - 1) <= SHORT_BYTES:
            return _ShortSum(group, array, combine, channel)
        # Gradients take the ring at any size, whose order of additions is that of plain DDP.
        if group.size > FEW_RANKS and array.nbytes <= FRAME_BYTES and array.dtype != np.float32:
            return group.relay(_WHAT, lambda relay: tree_allreduce(relay, array, combine), channel)
        return group.relay(_WHAT, partial(_checked_ring, array, op), channel)


def _checked_ring(array: Array, op: ReduceOp, relay: Relay) -> Steps:
    """Run the ring, unless the ranks' calls differ, which only some of them would notice in it."""
    table = np.empty((relay.size, 2), np.int64)
    signature = np.array(_signature(array, op), np.int64)
    yield from allgather(relay, signature, [2] * relay.size, table.reshape(-1))
    _require_same_call(array, op, table.tolist())
    yield from ring_allreduce(relay, array, _OPS[op][0])


def _signature(buf: Buffer, op: ReduceOp) -> list[int]:
    return [buffers.elements(buf), digest((buffers.dtype_name(buf), op))]


def _require_same_call(buf: Buffer, op: ReduceOp, table: list[list[int]]) -> None:
    """Raise TransportError unless each rank's row begins with this call's :func:`_signature`."""
    n, kind = _signature(buf, op)
    for rank, (peer_length, peer_kind, *_) in enumerate(table):
        if (peer_length, peer_kind) != (n, kind):
            other = f"{peer_length} elements" if peer_length != n else "another dtype or operation"
            raise TransportError(
                f"allreduce: this rank passed {buffers.dtype_name(buf)}[{n}] and {op!r}, but rank {rank} "
                f"passed {other}; all ranks must pass the same length, dtype and operation"
            )


class _ShortSum:
    """A Request that gathers all ranks' arrays, and reduces them in rank order once they have arrived."""

    def __init__(self, group: Group, array: Array, combine: np.ufunc, channel: Channel) -> None:
        self._table = np.empty((group.size, array.size), array.dtype)
        counts = [array.size] * group.size
        self._request = group.start_allgather(_WHAT, array, counts, self._table.reshape(-1), channel)
        self._array: Array | None = array
        self._combine = combine

    def wait(self, timeout: float | None = None) -> None:
        self._request.wait(timeout)
        if self._array is not None:
            with np.errstate(all="ignore"):  # Infinities and NaNs are ordinary values here.
                self._combine.reduce(self._table, axis=0, dtype=self._array.dtype, out=self._array)
            self._array = None

    def done(self) -> bool:
        if complete := self._request.done():
            self.wait()
        return complete


def _allreduce(tensor: Tensor, op: ReduceOp, backend: Any) -> Any:
    """Launch NCCL's allreduce. The time limit is applied to the wait instead."""
    options = dist.AllreduceOptions()
    options.reduceOp = _OPS[op][1]
    options.timeout = FOREVER
    return backend.allreduce([tensor], options)


def _suits_nccl(tensor: Tensor) -> bool:
    bulk = tensor.numel() * tensor.element_size() > CONTROL_BYTES
    on_gpus = all(part.is_cuda and part.is_contiguous() for part in parts_of(tensor))
    return bulk and on_gpus and buffers.dtype_name(tensor) in _BACKEND_DTYPES
