"""The interfaces of collectives, and the background queue that overlaps them with training."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as Late
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Protocol

import torch
from torch import Tensor

from hpc_fl.comm import exits
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import TransportError, TransportTimeout


def with_thread_context[**P, T](work: Callable[P, T]) -> Callable[P, T]:
    """Wrap ``work`` to run in another thread with this thread's thread count, current GPU and streams.

    torch otherwise gives a new thread all cores of the machine, GPU 0 and the default streams.
    """
    threads = torch.get_num_threads()
    on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    device = torch.cuda.current_device() if on_gpu else None
    streams = [torch.cuda.current_stream(gpu) for gpu in range(torch.cuda.device_count())] if on_gpu else []

    @wraps(work)
    def wrapped(*args: P.args, **kwargs: P.kwargs) -> T:
        torch.set_num_threads(threads)
        for stream in streams:
            # Setting a stream creates a context on its GPU, so only those that differ are set.
            if stream != torch.cuda.current_stream(stream.device):
                torch.cuda.set_stream(stream)
        if device is not None:
            torch.cuda.set_device(device)
        return work(*args, **kwargs)

    return wrapped


class Handle(Protocol):
    """The handle of a collective in flight."""

    def wait(self) -> object:
        """Block until the collective completes. Raise :class:`TransportError` if a rank was lost."""
        ...


class Collective(Protocol):
    """The protocol of a dense allreduce, which sums a float32 buffer over all ranks.

    The result is bitwise identical on all ranks. Every rank must make the same calls in the same order.
    """

    @property
    def name(self) -> str: ...

    def allreduce(self, buffer: Tensor) -> object:
        """Sum ``buffer`` (n,) over all ranks in place, blocking until the result is complete."""
        ...

    def start(self, buffer: Tensor) -> Handle:
        """Start a nonblocking :meth:`allreduce`. Do not use ``buffer`` before ``wait()`` returns."""
        ...


class Running[T]:
    """The handle of a collective that runs in a background thread."""

    def __init__(self, future: Future[T], what: str) -> None:
        self._future = future
        self._what = what

    def wait(self, timeout: float | None = None) -> T:
        """Block until the collective completes, and return its result or raise its exception.

        Args:
            timeout: The longest wait in seconds, or None for no limit.

        Raises:
            TransportTimeout: If the timeout passes. The collective continues and can be waited for again.
        """
        try:
            return self._future.result(timeout)
        except Late:
            raise TransportTimeout(f"{self._what}: not complete within {timeout} s") from None

    def done(self) -> bool:
        """Return whether the collective has completed."""
        return self._future.done()


class CollectiveQueue:
    """A background thread that runs one transport's collectives in submission order. It starts on first use.

    Every rank must submit in the same order. The collectives overlap with the training thread, because the
    kernels, torch and MPI release the GIL.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._pool: ThreadPoolExecutor | None = None
        self._last: Future[Any] | None = None

    def submit[T](self, job: Callable[[], T]) -> Running[T]:
        """Queue ``job`` and return its handle."""
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, self._name)
            exits.COLLECTIVE_QUEUES.add(self)
        self._last = future = self._pool.submit(with_thread_context(job))
        return Running(future, self._name)

    @property
    def idle(self) -> bool:
        """Whether all submitted jobs have finished."""
        return self._last is None or self._last.done()

    def run[T](self, job: Callable[..., T], *arguments: object) -> T:
        """Run ``job`` after all queued jobs and return its result. An idle queue runs it in this thread."""
        if self.idle:
            return job(*arguments)
        return self.submit(lambda: job(*arguments)).wait()

    def close(self) -> None:
        """Wait for the queued jobs and stop the thread."""
        if self._pool is not None:
            self._pool.shutdown()
            self._pool = None


def check_threads(transport: Transport, what: str) -> None:
    """Raise :class:`TransportError`, naming the operation ``what``, if the transport is not thread-safe."""
    if not transport.concurrent:
        raise TransportError(
            f"{what}: {transport.name} was not initialised for several threads; start MPI with "
            "MPI_THREAD_MULTIPLE, or use the blocking allreduce()"
        )


@dataclass(frozen=True)
class Reduced:
    """The outcome of a reduction, identical on every rank.

    Attributes:
        weight: The total weight of the ranks that contributed.
        left_out: The ranks that were excluded because their buffer, with its error-feedback residual added,
            held a NaN or an infinity.
        notes: The ``note`` that each rank passed, in rank order.
    """

    weight: float
    left_out: tuple[int, ...]
    notes: tuple[bytes, ...] = field(default=(), compare=False)


class Reduction(ABC):
    """The interface of a weighted, optionally compressed, sum or mean of the ranks' buffers.

    The result is bitwise identical on all ranks. With error feedback, the object holds the residual between
    calls. Every rank must make the same calls in the same order.

    If the ranks differ in the buffer's size or dtype, the codec or the call's number, all raise
    ``TransportError``. A rank whose buffer is not finite is excluded, and keeps its residual.
    """

    name: str
    _calls = 0

    @abstractmethod
    def allreduce(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Reduced:
        """Overwrite ``buffer`` with the weighted sum or mean over all ranks. Every rank must call this.

        Args:
            buffer: A contiguous float32 buffer (n,).
            weight: This rank's finite, non-negative weight. With 0 the rank only receives the result.
            round_: The call's number, which selects schedules and random streams. The default is the previous
                call's number plus one, starting at 0.
            note: A few bytes to deliver to all ranks. Notes cost no traffic if all are equal.

        Returns:
            The total weight, the excluded ranks and the notes.
        """

    @abstractmethod
    def start(self, buffer: Tensor, weight: float = 1.0, round_: int | None = None) -> Running[Reduced]:
        """Start a nonblocking :meth:`allreduce`. Several calls may be in flight, and they run in order.

        Args:
            buffer: A contiguous float32 buffer (n,). Do not use it before ``wait()`` returns.
            weight: This rank's weight.
            round_: The call's number, as in :meth:`allreduce`.

        Returns:
            A handle whose ``wait()`` returns the outcome.
        """

    @abstractmethod
    def state(self) -> dict[str, Tensor]:
        """Return the tensors that persist between calls, such as the residual, for a checkpoint."""

    @abstractmethod
    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Load the :meth:`state` of one or several ranks, which may come from a job of another size."""

    def scale_residuals(self, factor: float) -> None:  # noqa: B027 - a reduction may have none
        """Multiply this rank's residuals by ``factor``, after a call to which the rank has contributed."""

    def agree_on_state(self) -> None:  # noqa: B027 - the built-in reductions compare theirs in each call
        """Make the restored state consistent if the ranks have changed. Every rank must call this."""

    @abstractmethod
    def close(self) -> None:
        """Wait for the calls in flight and free all resources. Every rank must call this."""

    def _number(self, round_: int | None) -> int:
        """Return this call's number, ``round_`` if given, and advance the call counter."""
        number = self._calls if round_ is None else round_
        self._calls = number + 1
        return number


MakeCollective = Callable[[Transport, Ledger], Collective]
