"""Base class of sinks that write in a background thread, so that training does not wait for them."""

import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import ClassVar

from hpc_fl.core.telemetry.events import Event, RoundFinished, RunStarted

Timed = tuple[float, RunStarted | RoundFinished]
"""An event with its Unix timestamp."""


class BackgroundSink(ABC):
    """A sink that queues start and round events for a writer thread. Only one rank creates it.

    The thread is a daemon, so a job that dies without closing the sink does not wait for it. If writing
    fails, :meth:`failed` is called at the next event or at :meth:`close`.
    """

    patience: ClassVar[float | None] = None
    """The timeout of :meth:`close` in seconds, after which unwritten events count as a failure. None waits.
    """

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[Timed | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._failure: Exception | None = None

    @abstractmethod
    def write(self, events: Iterator[Timed]) -> None:
        """Write all events until the iterator ends. Runs in the writer thread."""

    @abstractmethod
    def failed(self, why: Exception) -> None:
        """Report that writing failed with the error ``why``. No further events are written."""

    def handle(self, event: Event) -> None:
        """Queue an event for the writing thread."""
        self._report_failure()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name=type(self).__name__, daemon=True)
            self._thread.start()
        if isinstance(event, (RunStarted, RoundFinished)):
            self._queue.put((time.time(), event))

    def close(self) -> None:
        """Wait until everything is written; closing twice is allowed."""
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join(self.patience)
            if self._thread.is_alive():
                self._failure = TimeoutError(f"no answer for {self.patience} s")
            self._thread = None
            self._report_failure()

    def _report_failure(self) -> None:
        if self._failure is not None:
            failure = self._failure
            self._failure = None
            self.failed(failure)

    def _run(self) -> None:
        try:
            self.write(iter(self._queue.get, None))
        except Exception as error:
            self._failure = error
