"""Loading and starting Horovod, converting buffers for it, and tracking its asynchronous operations.

Horovod runs a background thread in each rank. In every cycle (1 ms, HOROVOD_CYCLE_TIME) these threads find
the named operations that all ranks have requested and run them, with NCCL on GPUs and MPI on CPUs.
"""

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import numpy as np

from hpc_fl.comm.transport import Buffer, CallCounters, wait_until
from hpc_fl.errors import ConfigError, TransportError

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch import Tensor

WORDS: Final = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}
"""The integer dtype in which an element is sent, by element size in bytes."""
Finish: TypeAlias = Callable[[Any], object] | None
_INSTALL: Final = "run: bash scripts/install_horovod.sh"
_CHECK_SECONDS: Final = 1.0
"""How often a pending request checks that Horovod still runs."""


def load_horovod() -> Any:
    """Import and return `horovod.torch`. Raises ConfigError if it is missing, broken or built without MPI."""
    try:
        import horovod.torch
    except (ImportError, OSError) as error:  # OSError: built for another torch or MPI
        why = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"comm.transport: got 'horovod', which cannot be loaded ({why}); {_INSTALL}"
        ) from None
    if not horovod.torch.mpi_built():
        raise ConfigError(f"comm.transport: got 'horovod', which was built without MPI; {_INSTALL}")
    return horovod.torch


def start_horovod(comm: "MPI.Comm") -> Any:
    """Start Horovod on a duplicate of `comm` and return `horovod.torch`. Every rank must call this.

    Raises:
        ConfigError: If Horovod does not load, or MPI lacks MPI_THREAD_MULTIPLE.
        TransportError: If Horovod is already running in this process.
    """
    from mpi4py import MPI

    hvd = load_horovod()
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        raise ConfigError(
            "comm.transport: got 'horovod', which calls MPI from a thread of its own, but MPI was started "
            "without MPI_THREAD_MULTIPLE; leave mpi4py's default thread level, or take an MPI that has it"
        )
    if hvd.is_initialized():
        raise TransportError(
            "Horovod runs in this process already: close the transport that started it, or call shutdown()"
        )
    # Tensor fusion merges whatever happens to be in flight, so rounding would differ between runs.
    os.environ.setdefault("HOROVOD_FUSION_THRESHOLD", "0")
    try:
        hvd.init(comm=comm, process_sets="dynamic")
    except ValueError as error:
        raise horovod_error("Horovod's start", error) from None
    return hvd


def flat_tensor(buf: Buffer, word: str | None = None) -> "Tensor":
    """Return a 1-D tensor view of a buffer, reinterpreted as dtype `word`. A read-only array is copied."""
    torch = sys.modules["torch"]
    tensor = (
        torch.from_numpy(buf if buf.flags.writeable else buf.copy()) if isinstance(buf, np.ndarray) else buf
    )
    flat: Tensor = tensor.detach().reshape(-1)
    return flat if word is None else flat.view(getattr(torch, word))


def horovod_error(what: str, error: Exception) -> TransportError:
    """Return a TransportError for the operation `what`, with the first line of Horovod's error."""
    first_line = str(error).strip().partition("\n")[0]
    return TransportError(f"{what} failed: {first_line}")


def _require_running(hvd: Any) -> None:
    """Raise Horovod's error if any rank has shut it down.

    Horovod has no query for this, so submit a broadcast from rank -1, which it rejects without communicating.
    """
    with suppress(ValueError):  # The rejection. A shutdown is a RuntimeError, and is checked first.
        hvd.broadcast_async_(sys.modules["torch"].empty(0, device="cpu"), -1)


@dataclass(slots=True, eq=False)
class HorovodRequest:
    """A Request for one Horovod operation. Horovod keeps its tensors alive until it completes.

    `finish` is called once with the operation's result. If it raises TransportError, the request fails.
    """

    hvd: Any
    calls: CallCounters
    handle: int | None
    what: str
    limit: float | None
    finish: Finish
    failure: TransportError | None = None
    checked: float = field(default_factory=time.monotonic)

    def wait(self, timeout: float | None = None) -> None:
        limit = self.limit if timeout is None else timeout
        # The stall detector reads these counters to see in which call a rank waits.
        self.calls.others += 1
        self.calls.under_way = self.what
        try:
            # Poll, because Horovod's own wait blocks signal handlers and keeps a core busy.
            wait_until(self.done, limit, self.what)
        finally:
            self.calls.under_way = None

    def done(self) -> bool:
        if self.failure is not None:
            raise self.failure
        if self.handle is None:
            return True
        try:
            if not self._is_complete():
                return False
            result = self.hvd.synchronize(self.handle)
            self.handle = None
            if self.finish is not None:
                self.finish(result)
        except TransportError as error:
            self.failure = error
            raise
        except (RuntimeError, ValueError) as error:  # ValueError: Horovod was shut down, and forgot it
            self.failure = horovod_error(self.what, error)
            raise self.failure from None
        return True

    def _is_complete(self) -> bool:
        if self.hvd.poll(self.handle):
            return True
        # An operation that is submitted during a shutdown can enter Horovod's queue after that was emptied.
        if time.monotonic() - self.checked > _CHECK_SECONDS:
            self.checked = time.monotonic()
            _require_running(self.hvd)
        return False
