"""The allreduce of one group: short buffers as messages, long ones through gloo's or NCCL's own allreduce."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm import buffers
from hpc_fl.comm.staging import on_host
from hpc_fl.comm.torch.abandon import unless_abandoned
from hpc_fl.comm.torch.backend_requests import BackendRequest
from hpc_fl.comm.torch.device_messages import MIXED_DEVICES, SHARED_GPU
from hpc_fl.comm.torch.group import Group
from hpc_fl.comm.torch.link import FOREVER
from hpc_fl.comm.torch.mailbox import Channel
from hpc_fl.comm.torch.mesh import first_line, sever
from hpc_fl.comm.torch.nccl import CONTROL_BYTES, Nccl, PostedTensor, digest
from hpc_fl.comm.transport import Buffer, ReduceOp, Request, RequestGroup
from hpc_fl.core.multidevice import parts_of
from hpc_fl.errors import DeadRanksError, TransportError

Array: TypeAlias = NDArray[Any]

_WHAT: Final = "allreduce"
_OPS: Final = buffers.Operations[tuple[np.ufunc, Any]](
    sum=(np.add, dist.ReduceOp.SUM),
    min=(np.minimum, dist.ReduceOp.MIN),
    max=(np.maximum, dist.ReduceOp.MAX),
    prod=(np.multiply, dist.ReduceOp.PRODUCT),
)
_BACKEND_DTYPES: Final = frozenset(("float32", "float64", "int8", "uint8", "int32", "int64"))
"""The reducible dtypes that both gloo and NCCL have."""
SHORT_BYTES: Final = 48 << 10
"""A rank sends its whole buffer to all others, in one step, if that comes to at most this many bytes."""


class Sums:
    """The allreduces of `group`.

    A backend matches collectives by their order, and different groups are used by different threads. Each
    group therefore connects a gloo group of its own at its first long allreduce, and frees it in `close`.
    Where NCCL is usable, the ranks first compare where their buffers are.
    """

    def __init__(self, group: Group, nccl: Nccl | None) -> None:
        self._group, self._nccl = group, nccl
        self._gloo: Any = None
        self._works: list[Any] = []
        self._lane: ThreadPoolExecutor | None = None
        self._last: Future[None] | None = None

    def start(self, buf: Buffer, op: ReduceOp, *, blocking: bool) -> Request:
        """Start an allreduce. With `blocking`, the caller waits next, so no background thread is needed.

        Raises DeviceBufferError for a device buffer that NCCL does not take.
        """
        group, nccl = self._group, self._nccl
        posted = None if nccl is None else nccl.post(buf)
        if posted is None or not _suits_nccl(posted.tensor):
            posted, array = None, buffers.host_array(buf, written=True).reshape(-1)
        combine, _ = _OPS[op]
        buffers.check_reducible(buf if posted is None else posted.tensor)
        if group.size == 1:
            return RequestGroup([])
        if posted is not None:
            return self._in_order(partial(self._negotiate, posted, op), blocking=blocking)
        if array.nbytes <= CONTROL_BYTES or (nccl is None and self._is_short(array)):
            return _ShortSum(group, array, combine, Channel.COLLECTIVE)
        if nccl is not None:
            return self._in_order(partial(self._negotiate, array, op), blocking=blocking)
        immediate = self._gloo is not None and _for_backend(array, op) is not None
        return self._in_order(partial(self._sum_on_host, array, op), blocking=blocking or immediate)

    def close(self) -> None:
        """Free the thread and the gloo group. Allreduces that are still in flight fail."""
        if not all(work.is_completed() for work in self._works):
            self._sever()
        if self._lane is not None:
            self._lane.shutdown()
        with suppress(ValueError):
            self._group.mesh.on_failure.remove(self._sever_if_broken)
        with suppress(ValueError):
            self._group.mesh.on_close.remove(self.close)
        self._gloo, self._lane, self._works = None, None, []

    def _is_short(self, array: Array) -> bool:
        return array.nbytes * (self._group.size - 1) <= SHORT_BYTES

    def _in_order(self, launch: Callable[[], list[Any]], *, blocking: bool) -> Request:
        """Call `launch`, which may wait for other ranks, after the launches of all earlier allreduces."""
        group = self._group
        if error := group.failure(_WHAT):
            raise error
        group.calls.collectives += 1
        request = BackendRequest(
            _WHAT, group, group.others, on_gpu=self._nccl is not None, on_error=self._sever
        )

        def run() -> None:
            try:
                request.future.set_result(launch())
            except Exception as error:
                request.future.set_exception(error)

        if blocking and (self._last is None or self._last.done()):
            run()
        else:
            self._lane = self._lane or ThreadPoolExecutor(1, "hpc_fl allreduce")
            self._last = self._lane.submit(run)
        return request

    def _compare(self, buf: Buffer, op: ReduceOp, layout: int = 0) -> set[int]:
        """Check that all ranks make the same call, and return the set of their layouts."""
        n, dtype = buffers.elements(buf), buffers.dtype_name(buf)
        table = self._group.allgather(_WHAT, n, digest((dtype, op)), layout, channel=Channel.SUM)
        for rank, (theirs, kind, _) in enumerate(table):
            if [theirs, kind] != table[self._group.rank][:2]:
                other = f"{theirs} elements" if theirs != n else "another dtype or operation"
                raise TransportError(
                    f"allreduce: this rank passed {dtype}[{n}] and {op!r}, but rank {rank} passed {other}; "
                    "all ranks must pass the same length, dtype and operation"
                )
        return {row[2] for row in table}

    def _negotiate(self, buf: PostedTensor | Array, op: ReduceOp) -> list[Any]:
        """Launch an allreduce through NCCL if all ranks' buffers are on GPUs, and otherwise on the host."""
        assert self._nccl is not None
        if not isinstance(buf, PostedTensor):
            self._compare(buf, op)
            return self._sum_on_host(buf, op)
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
        assert self._nccl is not None
        self._nccl.notice_staging(reason)
        posted.wait_until_ready()
        with torch.inference_mode(), on_host(tensor) as host:
            group = self._group
            request = BackendRequest(_WHAT, group, group.others, on_gpu=False, on_error=self._sever)
            request.future.set_result(self._sum_on_host(buffers.host_array(host).reshape(-1), op))
            request.wait()
        return []

    def _sum_on_host(self, array: Array, op: ReduceOp) -> list[Any]:
        """Launch gloo's allreduce and return its work, or complete the sum by messages and return nothing."""
        if self._is_short(array):
            _ShortSum(self._group, array, _OPS[op][0], Channel.SUM).wait()
            return []
        tensor = _for_backend(array, op)
        if tensor is None:
            _scatter_and_gather(self._group, array, _OPS[op][0])
            return []
        if self._gloo is None:
            self._compare(array, op)  # All ranks have arrived, so connecting takes no time.
            self._connect()
        work = _allreduce(tensor, op, self._gloo)
        self._works = [*(earlier for earlier in self._works if not earlier.is_completed()), work]
        return [work]

    def _connect(self) -> None:
        group = self._group
        connect = partial(group.mesh.connect_gloo, f"sums/{group.scope.context}", group.rank, group.size)
        try:
            self._gloo = unless_abandoned(connect, group.mesh.abandoned, sever)
        except RuntimeError as error:
            raise group.failure(_WHAT) or TransportError(f"allreduce: {first_line(error)}") from None
        group.mesh.on_failure.append(self._sever_if_broken)
        group.mesh.on_close.append(self.close)
        self._sever_if_broken()

    def _sever_if_broken(self) -> None:
        """Wake the ranks in gloo's ring, of which only a dead rank's neighbours would notice the death."""
        if isinstance(self._group.failure(_WHAT), DeadRanksError):
            self._sever()

    def _sever(self) -> None:
        if (gloo := self._gloo) is not None:
            sever(gloo)


class _ShortSum:
    """A Request that gathers all ranks' arrays, and reduces them in rank order once they have arrived."""

    def __init__(self, group: Group, array: Array, combine: np.ufunc, channel: Channel) -> None:
        self._table, self._request = group.start_allgather(_WHAT, array, channel)
        self._array: Array | None = array
        self._combine = combine

    def wait(self, timeout: float | None = None) -> None:
        self._request.wait(timeout)
        if self._array is not None:
            _reduce(self._table, self._combine, self._array)
            self._array = None

    def done(self) -> bool:
        if complete := self._request.done():
            self.wait()
        return complete


def _reduce(rows: Array, combine: np.ufunc, out: Array) -> None:
    with np.errstate(all="ignore"):  # Infinities and NaNs are ordinary values here.
        combine.reduce(rows, 0, out.dtype, out)


def _scatter_and_gather(group: Group, array: Array, combine: np.ufunc) -> None:
    """Reduce in place by a reduce-scatter and an allgather, for the dtypes that the backends lack."""
    shares = dict(enumerate(np.array_split(array, group.size)))
    mine = shares.pop(group.rank)
    rows = np.empty((group.size, mine.size), array.dtype)
    rows[group.rank] = mine
    group.exchange(_WHAT, shares, {rank: rows[rank] for rank in shares}, Channel.SUM).wait()
    _reduce(rows, combine, mine)
    group.exchange(_WHAT, dict.fromkeys(shares, mine), shares, Channel.SUM).wait()


def _allreduce(tensor: Tensor, op: ReduceOp, backend: Any) -> Any:
    """Launch the allreduce of a gloo or NCCL group. The time limit is applied to the wait instead."""
    options = dist.AllreduceOptions()
    options.reduceOp, options.timeout = _OPS[op][1], FOREVER
    return backend.allreduce([tensor], options)


def _for_backend(array: Array, op: ReduceOp) -> Tensor | None:
    """Return a tensor alias that the backends can reduce, or None. Unsigned sums wrap as signed ones do."""
    name = buffers.dtype_name(array)
    if name in ("uint32", "uint64") and op in ("sum", "prod"):
        return torch.from_numpy(array.view(name[1:]))
    return torch.from_numpy(array) if name in _BACKEND_DTYPES else None


def _suits_nccl(tensor: Tensor) -> bool:
    bulk = tensor.numel() * tensor.element_size() > CONTROL_BYTES
    on_gpus = all(part.is_cuda and part.is_contiguous() for part in parts_of(tensor))
    return bulk and on_gpus and buffers.dtype_name(tensor) in _BACKEND_DTYPES
