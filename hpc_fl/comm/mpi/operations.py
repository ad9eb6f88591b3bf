"""Buffers as mpi4py takes them, [memory, datatype], and MPI's operations under way.

mpi4py alone describes a tensor through DLPack, at 15 times the price of a small message. Here descriptions of
tensors are remembered by address, count and dtype, and so stay right whoever owns the memory.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, Final

import numpy as np
from mpi4py import MPI

from hpc_fl.comm.buffers import (
    NUMBERS,
    REDUCIBLE,
    UNLIKE,
    check_length,
    check_reducible,
    elements,
    host_array,
    is_split,
    is_tensor,
    unusable,
)
from hpc_fl.comm.transport import Buffer, Calls, Counts, Persistent, Repeated, Shorter, wait_until
from hpc_fl.errors import DeadRanksError, TransportError
from hpc_fl.launch.liveness import named

Message = tuple[Any, ...]

_TYPED: Final = {np.dtype(name): MPI.Datatype.fromcode(np.dtype(name).char) for name in REDUCIBLE}
_MOVED: Final = {1: MPI.BYTE, 2: MPI.UINT16_T, 4: MPI.UINT32_T, 8: MPI.UINT64_T, 16: MPI.C_DOUBLE_COMPLEX}
_REMEMBERED: Final = 1024
_abandoned: Final[list[object]] = []
"""Requests whose wait failed or gave up: MPI may still use their buffers."""
MAX_ELEMENTS: Final = 2**31 - 1
"""Elements that one MPI call counts. Reductions and broadcasts of more are cut, other calls refused."""
DEATHS: Final = {MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED} - {MPI.ERR_UNKNOWN}
"""Classes of errors that mean a death. Without ULFM there are none: mpi4py has all three as ERR_UNKNOWN."""


class TooLarge(TransportError):  # noqa: N818 - reads as the event
    """More elements than one MPI call can count."""


class Messages:
    """Describes buffers for one transport."""

    def __init__(self, *, direct_device: bool) -> None:
        self._direct_device = direct_device
        self._reduced: dict[object, Message] = {}
        self._moved: dict[object, Message] = {}

    def reduced(self, buf: Buffer) -> Message:
        """A buffer that takes part in a reduction, in place."""
        if not isinstance(buf, np.ndarray):
            return self._tensor(buf, self._reduced)
        datatype = _TYPED.get(buf.dtype)
        if datatype is None or not buf.flags.carray or buf.size > MAX_ELEMENTS:
            raise self._refusal(buf, written=True, reduced=True)
        return buf, datatype

    def moved(self, buf: Buffer, *, written: bool = False) -> Message:
        """A buffer that is only copied between ranks; `written` where MPI writes it."""
        if not isinstance(buf, np.ndarray):
            return self._tensor(buf, self._moved)
        dtype, flags = buf.dtype, buf.flags
        usable = flags.carray if written else flags.c_contiguous
        if not usable or dtype.kind not in NUMBERS or buf.size > MAX_ELEMENTS:
            raise self._refusal(buf, written=written)
        return buf, _MOVED[dtype.itemsize]

    def _tensor(self, tensor: Any, known: dict[object, Message]) -> Message:
        try:
            key = (tensor.data_ptr(), tensor.numel(), tensor.dtype)
        except (AttributeError, RuntimeError):  # no tensor, or one that is not a piece of memory
            raise self._refusal(tensor) from None
        if not tensor.is_contiguous() or not (tensor.is_cpu or self._device_ready(tensor)):
            raise self._refusal(tensor)
        return known.get(key) or self._remember(key, tensor, known)

    def _remember(self, key: tuple[int, int, object], tensor: Any, known: dict[object, Message]) -> Message:
        address, elements, dtype = key
        reduced = known is self._reduced
        if elements > MAX_ELEMENTS:
            raise self._refusal(tensor, reduced=reduced)
        if reduced:
            check_reducible(tensor)
            datatype = _TYPED[np.dtype(str(dtype).removeprefix("torch."))]
        else:
            datatype = _MOVED[tensor.element_size()]
        if len(known) >= _REMEMBERED:
            known.clear()
        known[key] = message = MPI.buffer.fromaddress(address, elements * tensor.element_size()), datatype
        return message

    def _device_ready(self, tensor: Any) -> bool:
        """Return whether MPI can use a device tensor directly, and if so wait until it has been written."""
        if not (self._direct_device and tensor.is_cuda):
            return False
        sys.modules["torch"].cuda.current_stream(tensor.device).synchronize()
        return True

    def _refusal(self, buf: Buffer, *, written: bool = False, reduced: bool = False) -> TransportError:
        """Return or raise the error that says why MPI cannot take a buffer as it is."""
        tensor: Any = buf
        direct = self._direct_device and is_tensor(tensor) and tensor.is_cuda and not is_split(tensor)
        if not (direct and tensor.is_contiguous()):
            host_array(buf, written=written)
        if reduced:
            check_reducible(buf)
        if isinstance(buf, np.ndarray) and not buf.flags.aligned:
            return unusable(buf, "its memory is not aligned; pass x.copy()")
        return TooLarge(str(unusable(buf, "MPI counts 2**31 - 1 elements in one message; cut it")))


def pieces(buf: Buffer) -> Iterator[Buffer]:
    """Consecutive views of at most MAX_ELEMENTS."""
    flat = buf.reshape(-1)
    for start in range(0, elements(buf), MAX_ELEMENTS):
        yield flat[start : start + MAX_ELEMENTS]


def in_parts(message: Message, counts: Counts) -> Message:
    """The message cut into one part per rank, without gaps."""
    memory, datatype = message
    return memory, counts, list(accumulate(counts[:-1], initial=0)), datatype


def failure(comm: MPI.Comm, what: str, error: MPI.Exception) -> TransportError:
    """The error for people. Where ranks died (ULFM) its text has their numbers in MPI_COMM_WORLD."""
    text = f"rank {MPI.COMM_WORLD.Get_rank()}: {what} failed: "
    if error.Get_error_class() == MPI.ERR_TRUNCATE:
        return TransportError(f"{text}{error.Get_error_string()}; {UNLIKE}")
    if error.Get_error_class() not in DEATHS:
        return TransportError(text + error.Get_error_string())
    dead = comm.Get_failed()
    here, everywhere = (dead.Translate_ranks(None, of.Get_group()) for of in (comm, MPI.COMM_WORLD))
    died = f"{named(list(everywhere))} died ({error.Get_error_string()})"
    return DeadRanksError(text + (died if len(here) else error.Get_error_string()), here)


@contextmanager
def collective(comm: MPI.Comm, calls: Calls, what: str) -> Iterator[None]:
    """Around a collective on groups of ranks, which takes its time: notes it, and names its errors."""
    try:
        with calls.collective(what):
            yield
    except NotImplementedError:
        raise TransportError(
            f"{what}: this MPI has no ULFM; use Open MPI 5 and mpirun --with-ft ulfm"
        ) from None
    except MPI.Exception as error:
        raise failure(comm, what, error) from None


class Length:
    """How long a message from `source` for `buf`, of elements of `datatype`, must be. `shorter`: see recv."""

    __slots__ = ("_datatype", "_elements", "_shorter", "_source", "status")

    def __init__(self, buf: Buffer, datatype: MPI.Datatype, source: int, shorter: Shorter) -> None:
        self._elements, self._datatype, self._source, self._shorter = elements(buf), datatype, source, shorter
        self.status = MPI.Status()
        """Of the message, for MPI to fill."""

    def check(self) -> None:
        """Raise TransportError where the message that has come is not as long as it must be."""
        if self._shorter != "any" and self.status.Get_count(self._datatype) != self._elements:
            what = f"rank {MPI.COMM_WORLD.Get_rank()}: receive from rank {self._source}"
            expected = self._datatype.Get_size() * self._elements
            check_length(what, self.status.Get_count(MPI.BYTE), expected, self._shorter)


@dataclass(slots=True, eq=False)
class MpiRequest:
    """One operation under way; see Request. Keeps its buffers alive until it is complete."""

    comm: MPI.Comm
    calls: Calls
    request: MPI.Request
    what: str
    limit: float | None
    buffers: object
    length: Length | None = None
    """Of a receive: to be checked when it is complete."""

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
        length, self.length = self.length, None  # from now on MPI's status is that of no message
        if length is not None:
            length.check()


def persistent(
    comm: MPI.Comm,
    calls: Calls,
    what: str,
    incoming: list[tuple[MPI.Prequest, Length]],
    outgoing: list[MPI.Prequest],
) -> Persistent:
    """The requests started in their order and waited for together; closing frees them."""
    requests = [request for request, _ in incoming] + outgoing
    steps: list[Callable[[], object]] = [request.Start for request in requests]
    steps += [partial(request.Wait, length.status) for request, length in incoming]
    steps += [request.Wait for request in outgoing] + [length.check for _, length in incoming]

    def run() -> None:
        calls.others += 1
        calls.under_way = what
        try:
            for step in steps:
                step()
        except MPI.Exception as error:
            _abandoned.extend(requests)
            requests.clear()
            raise failure(comm, what, error) from None
        finally:
            calls.under_way = None

    def close() -> None:
        while requests:
            requests.pop().Free()

    return Persistent(run, close)


def repeated(comm: MPI.Comm, timeout: float | None, request: MPI.Prequest) -> Repeated:
    """The allreduce of a persistent request. Whoever waits notes it: that takes longer than the allreduce."""

    def named(call: Callable[[], Any]) -> Callable[[], Any]:
        def run() -> Any:
            try:
                return call()
            except MPI.Exception as error:
                raise failure(comm, "allreduce", error) from None

        return run

    done = named(request.Test)
    wait = named(request.Wait) if timeout is None else lambda: wait_until(done, timeout, "allreduce")
    return Repeated(named(request.Start), done, wait, request.Free)
