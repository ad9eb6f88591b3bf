"""Conversion of buffers to mpi4py messages, (memory, datatype), and wrappers of MPI's requests and errors.

mpi4py would describe a tensor through DLPack, which costs 15 times as much as sending a small message. Here
the descriptions are cached by address, count and dtype, so they stay valid whichever tensor owns the memory.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate
from typing import Any, Final

import numpy as np
from mpi4py import MPI

from hpc_fl.comm.buffers import (
    MISMATCH_HINT,
    NUMERIC_KINDS,
    REDUCIBLE,
    check_length,
    check_reducible,
    elements,
    host_array,
    is_split,
    is_tensor,
    unusable_buffer_error,
)
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.transport import (
    Addressed,
    Buffer,
    CallCounters,
    Counts,
    Persistent,
    RepeatedAllreduce,
    Shorter,
    Transport,
    wait_until,
)
from hpc_fl.errors import DeadRanksError, TransportError

Message = tuple[Any, ...]

_TYPED: Final = {np.dtype(name): MPI.Datatype.fromcode(np.dtype(name).char) for name in REDUCIBLE}
"""The MPI datatype in which a buffer is reduced, by its dtype."""
_MOVED: Final = {1: MPI.BYTE, 2: MPI.UINT16_T, 4: MPI.UINT32_T, 8: MPI.UINT64_T, 16: MPI.C_DOUBLE_COMPLEX}
"""The MPI datatype in which a buffer is only copied, by the bytes of an element."""
_CACHE_SIZE: Final = 1024
_abandoned: Final[list[object]] = []
"""Requests whose wait failed or timed out. They are kept alive because MPI may still use their buffers."""
MAX_ELEMENTS: Final = 2**30
"""The most elements of one MPI call. The transport cuts larger buffers.

MPI's counts are 32-bit integers. This is half their range, because Open MPI 5 rounds a count up to whole
segments in such an integer, and then broadcasts only the first segment between nodes.
"""
RANK_FAILURE_ERRORS: Final = {MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED} - {
    MPI.ERR_UNKNOWN
}
"""The MPI error classes that mean a rank died. Empty without ULFM, where all three are ERR_UNKNOWN."""


class TooLarge(TransportError):  # noqa: N818 - reads as the event
    """A buffer must be reduced in :func:`pieces`. The transports catch this."""


class Messages:
    """Validates buffers and converts them to mpi4py messages, with a cache for tensors."""

    def __init__(self, *, direct_device: bool) -> None:
        self._direct_device = direct_device
        self._reduced: dict[object, Message] = {}
        self._moved: dict[object, Message] = {}

    def reduced(self, buf: Buffer) -> Message:
        """Return the mpi4py message for a buffer that is reduced in place. Raises TooLarge."""
        if not isinstance(buf, np.ndarray):
            return self._tensor(buf, self._reduced)
        datatype = _TYPED.get(buf.dtype)
        # carray means C-contiguous, aligned and writable.
        if datatype is None or not buf.flags.carray or buf.size > MAX_ELEMENTS:
            raise self._buffer_error(buf, written=True, reduced=True)
        return buf, datatype

    def moved(self, buf: Buffer, *, written: bool = False) -> Message:
        """Return the mpi4py message for a buffer that is only copied. `written` marks a receive buffer."""
        if not isinstance(buf, np.ndarray):
            return self._tensor(buf, self._moved)
        dtype = buf.dtype
        flags = buf.flags
        usable = flags.carray if written else flags.c_contiguous
        if not usable or dtype.kind not in NUMERIC_KINDS:
            raise self._buffer_error(buf, written=written)
        return buf, _MOVED[dtype.itemsize]

    def addressed(self, buf: Buffer, *, written: bool = False) -> Message:
        """Return :meth:`moved` for a send or a receive, which stays one message however long it is."""
        memory, datatype = message = self.moved(buf, written=written)
        n = elements(buf)
        if n <= MAX_ELEMENTS:
            return message
        return memory, _joined(datatype.Get_size(), n)

    def _tensor(self, tensor: Any, cache: dict[object, Message]) -> Message:
        try:
            key = (tensor.data_ptr(), tensor.numel(), tensor.dtype)
        except AttributeError, RuntimeError:  # not a tensor, or a tensor without storage
            raise self._buffer_error(tensor) from None
        if not tensor.is_contiguous() or not (tensor.is_cpu or self._device_ready(tensor)):
            raise self._buffer_error(tensor)
        return cache.get(key) or self._describe_and_cache(key, tensor, cache)

    def _describe_and_cache(
        self, key: tuple[int, int, object], tensor: Any, cache: dict[object, Message]
    ) -> Message:
        address, elements, dtype = key
        if cache is self._reduced:
            if elements > MAX_ELEMENTS:
                raise self._buffer_error(tensor, reduced=True)
            check_reducible(tensor)
            datatype = _TYPED[np.dtype(str(dtype).removeprefix("torch."))]
        else:
            datatype = _MOVED[tensor.element_size()]
        if len(cache) >= _CACHE_SIZE:
            cache.clear()
        cache[key] = message = MPI.buffer.fromaddress(address, elements * tensor.element_size()), datatype
        return message

    def _device_ready(self, tensor: Any) -> bool:
        """Return whether MPI can use a device tensor directly, and if so wait until it has been written."""
        if not (self._direct_device and tensor.is_cuda):
            return False
        sys.modules["torch"].cuda.current_stream(tensor.device).synchronize()
        return True

    def _buffer_error(self, buf: Buffer, *, written: bool = False, reduced: bool = False) -> TransportError:
        """Return or raise the error that says why MPI cannot take a buffer as it is."""
        tensor: Any = buf
        direct = self._direct_device and is_tensor(tensor) and tensor.is_cuda and not is_split(tensor)
        if not (direct and tensor.is_contiguous()):
            host_array(buf, written=written)  # raises for a wrong device, layout or type
        if reduced:
            check_reducible(buf)
        if isinstance(buf, np.ndarray) and not buf.flags.aligned:
            return unusable_buffer_error(buf, "its memory is not aligned; pass x.copy()")
        return TooLarge(f"one allreduce takes at most {MAX_ELEMENTS} elements")


@cache
def _joined(itemsize: int, n: int) -> MPI.Datatype:
    """Return a datatype of n consecutive elements, which MPI counts as one."""
    starts = range(0, n, MAX_ELEMENTS)
    lengths = [min(MAX_ELEMENTS, n - start) for start in starts]
    offsets = [start * itemsize for start in starts]
    return _MOVED[itemsize].Create_hindexed(lengths, offsets).Commit()


def pieces(buf: Buffer) -> Iterator[Buffer]:
    """Yield consecutive flat views of `buf` with at most MAX_ELEMENTS elements each."""
    flat = buf.reshape(-1)
    for start in range(0, elements(buf), MAX_ELEMENTS):
        yield flat[start : start + MAX_ELEMENTS]


def fits_everywhere(transport: Transport, n: int) -> bool:
    """Return whether one MPI call can count each rank's `n` elements (collective)."""
    largest = np.array([n], np.int64)
    transport.allreduce(largest, "max")
    return bool(largest[0] <= MAX_ELEMENTS)


def pieces_by_rank(buf: Buffer, counts: Counts) -> Addressed:
    """Return the pieces of a buffer that holds `counts[r]` elements of rank r, each with its rank."""
    flat = buf.reshape(-1)
    ends = accumulate(counts)
    parts = [flat[end - count : end] for count, end in zip(counts, ends, strict=True)]
    return [(piece, rank) for rank, part in enumerate(parts) for piece in pieces(part)]


def with_displacements(message: Message, counts: Counts) -> Message:
    """Add per-rank counts and contiguous displacements to a message, for allgatherv and alltoallv."""
    memory, datatype = message
    return memory, counts, list(accumulate(counts[:-1], initial=0)), datatype


def failure(comm: MPI.Comm, what: str, error: MPI.Exception) -> TransportError:
    """Convert an MPI exception to a TransportError, or to a DeadRanksError that names the dead ranks."""
    text = f"rank {MPI.COMM_WORLD.Get_rank()}: {what} failed: "
    if error.Get_error_class() == MPI.ERR_TRUNCATE:
        return TransportError(f"{text}{error.Get_error_string()}; {MISMATCH_HINT}")
    if error.Get_error_class() not in RANK_FAILURE_ERRORS:
        return TransportError(text + error.Get_error_string())

    dead = comm.Get_failed()
    dead_in_comm = dead.Translate_ranks(None, comm.Get_group())
    dead_in_world = dead.Translate_ranks(None, MPI.COMM_WORLD.Get_group())
    died = f"{format_ranks(list(dead_in_world))} died ({error.Get_error_string()})"
    reason = died if len(dead_in_comm) else error.Get_error_string()
    return DeadRanksError(text + reason, dead_in_comm)


@contextmanager
def collective(comm: MPI.Comm, calls: CallCounters, what: str) -> Iterator[None]:
    """Record a slow communicator operation for the stall detector, and convert its MPI errors."""
    try:
        with calls.collective(what):
            yield
    except NotImplementedError:
        raise TransportError(
            f"{what}: this MPI has no ULFM; use Open MPI 5 and mpirun --with-ft ulfm"
        ) from None
    except MPI.Exception as error:
        raise failure(comm, what, error) from None


class ExpectedLength:
    """The expected length of a receive, checked on completion. See `Transport.recv` for `shorter`."""

    __slots__ = ("_count", "_datatype", "_shorter", "_source", "status")

    def __init__(self, buf: Buffer, datatype: MPI.Datatype, source: int, shorter: Shorter) -> None:
        n = elements(buf)
        self._datatype = datatype
        self._source = source
        self._shorter = shorter
        self._count = n if n <= MAX_ELEMENTS else 1  # A longer buffer is one element of a _joined datatype.
        self.status = MPI.Status()
        """Filled in by MPI when the message arrives."""

    def check(self) -> None:
        """Raise TransportError if the received message has a length that is not allowed."""
        if self._shorter != "any" and self.status.Get_count(self._datatype) != self._count:
            what = f"rank {MPI.COMM_WORLD.Get_rank()}: receive from rank {self._source}"
            expected = self._datatype.Get_size() * self._count
            check_length(what, self.status.Get_elements(MPI.BYTE), expected, self._shorter)


@dataclass(slots=True, eq=False)
class MpiRequest:
    """A Request for one nonblocking MPI operation. It keeps the buffers alive until completion."""

    comm: MPI.Comm
    calls: CallCounters
    request: MPI.Request
    what: str
    limit: float | None
    buffers: object
    length: ExpectedLength | None = None
    """For a receive, the length to check on completion."""

    def wait(self, timeout: float | None = None) -> None:
        limit = self.limit if timeout is None else timeout
        calls = self.calls
        calls.others += 1
        calls.under_way = self.what
        try:
            if limit is None:
                self.request.Wait(self._status())
                self._complete()
            else:
                wait_until(self.done, limit, f"rank {MPI.COMM_WORLD.Get_rank()}: {self.what}")
        except BaseException as error:
            _abandoned.append(self)
            if isinstance(error, MPI.Exception):
                raise failure(self.comm, self.what, error) from None
            raise
        finally:
            calls.under_way = None

    def done(self) -> bool:
        try:
            complete = self.request.Test(self._status())
        except MPI.Exception as error:
            raise failure(self.comm, self.what, error) from None
        if complete:
            self._complete()
        return complete

    def _status(self) -> MPI.Status | None:
        return None if self.length is None else self.length.status

    def _complete(self) -> None:
        self.buffers = None
        length, self.length = self.length, None  # a second wait would see an empty status
        if length is not None:
            length.check()


def persistent(
    comm: MPI.Comm,
    calls: CallCounters,
    what: str,
    incoming: list[tuple[MPI.Prequest, ExpectedLength]],
    outgoing: list[MPI.Prequest],
) -> Persistent:
    """Wrap persistent MPI requests in a Persistent, whose ``run`` performs one whole exchange.

    Args:
        comm: The communicator of the requests, which is asked for the dead ranks after an error.
        calls: The counters from which the stall detector learns in which call this rank waits.
        what: The name of the exchange in errors and in reports of a stall.
        incoming: Each receive, with the length that its message must have.
        outgoing: The sends.
    """
    requests = [request for request, _ in incoming] + outgoing

    # An exchange is a list of calls, which is built once because it runs many times.
    # 1. Start the receives, and then the sends, so that an arriving message finds its buffer posted.
    steps: list[Callable[[], object]] = [request.Start for request in requests]
    # 2. Wait for all of them. MPI writes the length of each received message into its status.
    steps += [partial(request.Wait, length.status) for request, length in incoming]
    steps += [request.Wait for request in outgoing]
    # 3. Check the lengths last, so that no request is still in flight if a check raises.
    steps += [length.check for _, length in incoming]

    def run() -> None:
        # For the stall detector: count a call that is no collective, and name it while it blocks.
        calls.others += 1
        calls.under_way = what
        try:
            for step in steps:
                step()
        except MPI.Exception as error:
            # MPI may still use these requests. Keep them alive, and empty the list that _free would free.
            _abandoned.extend(requests)
            requests.clear()
            raise failure(comm, what, error) from None
        finally:
            calls.under_way = None

    return Persistent(run, partial(_free, requests))


def _free(requests: list[MPI.Prequest]) -> None:
    """Free persistent requests and empty the list, unless MPI has ended and so freed them."""
    while requests and not MPI.Is_finalized():
        requests.pop().Free()


def repeated(comm: MPI.Comm, timeout: float | None, request: MPI.Prequest) -> RepeatedAllreduce:
    """Wrap a persistent MPI allreduce request in a RepeatedAllreduce.

    The caller records the wait for the stall detector, which would take longer here than the allreduce.
    """

    def convert_errors(call: Callable[[], Any]) -> Callable[[], Any]:
        def run() -> Any:
            try:
                return call()
            except MPI.Exception as error:
                raise failure(comm, "allreduce", error) from None

        return run

    done = convert_errors(request.Test)
    wait = convert_errors(request.Wait) if timeout is None else lambda: wait_until(done, timeout, "allreduce")
    return RepeatedAllreduce(convert_errors(request.Start), done, wait, partial(_free, [request]))
