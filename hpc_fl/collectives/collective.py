"""What every collective is, and the queue in which collectives run beside the training."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as Late
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Generic, ParamSpec, Protocol, TypeVar

import torch
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.errors import TransportError, TransportTimeout

T = TypeVar("T")
P = ParamSpec("P")


def for_rank(work: Callable[P, T]) -> Callable[P, T]:
    """Wrap ``work`` to run in another thread with this thread's thread count, current GPU and streams.

    torch otherwise gives a new thread all cores of the machine, GPU 0 and the default streams.
    """
    threads = torch.get_num_threads()
    on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    device = torch.cuda.current_device() if on_gpu else None
    streams = [torch.cuda.current_stream(gpu) for gpu in range(torch.cuda.device_count())] if on_gpu else []

    @wraps(work)
    def there(*args: P.args, **kwargs: P.kwargs) -> T:
        torch.set_num_threads(threads)
        for stream in streams:
            if stream != torch.cuda.current_stream(
                stream.device
            ):  # Setting one creates a context on its GPU.
                torch.cuda.set_stream(stream)
        if device is not None:
            torch.cuda.set_device(device)
        return work(*args, **kwargs)

    return there


class Handle(Protocol):
    """A collective under way."""

    def wait(self) -> object:
        """Returns when it is complete. Raises :class:`TransportError` when a rank was lost."""
        ...


class Collective(Protocol):
    """Sums a float32 buffer over the ranks; all ranks end with identical bits.

    Every rank must make the same calls in the same order.
    """

    @property
    def name(self) -> str: ...

    def allreduce(self, buffer: Tensor) -> object:
        """Sums ``buffer`` (n,) in place over all ranks, and waits."""
        ...

    def start(self, buffer: Tensor) -> Handle:
        """Starts an :meth:`allreduce`; ``buffer`` must not be touched before ``wait()``."""
        ...


class Running(Generic[T]):
    """A collective under way in a :class:`Lane`."""

    def __init__(self, future: Future[T], what: str) -> None:
        self._future, self._what = future, what

    def wait(self, timeout: float | None = None) -> T:
        """The result, when it is complete; raises what the collective raised.

        ``timeout`` in seconds: raises :class:`TransportTimeout` when it passes, the collective going on.
        """
        try:
            return self._future.result(timeout)
        except Late:
            raise TransportTimeout(f"{self._what}: not complete within {timeout} s") from None

    def done(self) -> bool:
        """Whether the collective is complete."""
        return self._future.done()


class Lane:
    """A thread of its own for the collectives of one transport, made when it is first used.

    Collectives run in the order in which they were submitted, which must be the same on every rank: nothing
    that finishes early or late on one rank can change it. They overlap with what the training thread
    computes, as kernels, torch and MPI release the GIL.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._pool: ThreadPoolExecutor | None = None
        self._last: Future[Any] | None = None

    def submit(self, job: Callable[[], T]) -> Running[T]:
        """Queues ``job``."""
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, self._name)
        self._last = future = self._pool.submit(for_rank(job))
        return Running(future, self._name)

    @property
    def idle(self) -> bool:
        """Whether nothing is queued."""
        return self._last is None or self._last.done()

    def run(self, job: Callable[[], T]) -> T:
        """The result of ``job``: run here and now where nothing is queued, else in its turn."""
        return job() if self.idle else self.submit(job).wait()

    def close(self) -> None:
        """Waits for what is queued, and ends the thread."""
        if self._pool is not None:
            self._pool.shutdown()
            self._pool = None


def check_threads(transport: Transport, what: str) -> None:
    """Raises :class:`TransportError` where only one thread may use the transport."""
    if not transport.concurrent:
        raise TransportError(
            f"{what}: {transport.name} was not started for several threads; start MPI with "
            "MPI_THREAD_MULTIPLE, or use the call that waits"
        )


@dataclass(frozen=True)
class Reduced:
    """How a reduction went, the same on every rank.

    ``weight``: the sum of the weights that entered; ``left_out``: the ranks whose buffer did not, as it held
    a NaN or an infinity, or came to one with what was kept back. ``notes``: what each rank has said beside
    its buffer.
    """

    weight: float
    left_out: tuple[int, ...]
    notes: tuple[bytes, ...] = field(default=(), compare=False)


class Reduction(ABC):
    """The weighted sum or mean of the ranks' buffers, encoded on the way; all ranks end with identical bits.

    Remembers what the encoding left out, where there is error feedback. Every rank must make the same calls
    in the same order.
    """

    name: str
    _calls = 0

    @abstractmethod
    def allreduce(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Reduced:
        """Overwrites ``buffer`` (n,) float32 with the result, and waits.

        ``round_``: the number of the call, which schedules and random streams depend on; None: the next one.
        ``note``: a few bytes for all ranks, which cost nothing where all have the same.
        """

    @abstractmethod
    def start(self, buffer: Tensor, weight: float = 1.0, round_: int | None = None) -> Running[Reduced]:
        """Starts an :meth:`allreduce`; ``buffer`` must not be touched before ``wait()``. Several may be under
        way.
        """

    @abstractmethod
    def state(self) -> dict[str, Tensor]:
        """What is kept between calls, for a checkpoint."""

    @abstractmethod
    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Takes over the :meth:`state` of one rank or of several, of a world of any size."""

    @abstractmethod
    def close(self) -> None:
        """Waits for what is under way, and frees what it holds (collective)."""

    def _number(self, round_: int | None) -> int:
        """The number of the present call."""
        number = self._calls if round_ is None else round_
        self._calls = number + 1
        return number
