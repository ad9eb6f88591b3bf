"""Reports on a round that takes long, while the round is running."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

FIRST_SECONDS: Final = 10.0
"""A shorter round gets no report."""


class Heartbeat:
    """Calls ``report`` from a thread of its own, because a user's local function may run for hours.

    Args:
        report: Receives the seconds since the last :meth:`restart`.
        interval: The seconds between two reports on one round.
    """

    def __init__(self, report: Callable[[float], None], interval: float) -> None:
        self._report = report
        self._interval = interval
        self._stopped = threading.Event()
        self.restart()
        self._thread = threading.Thread(target=self._run, name="hpc_fl progress", daemon=True)
        self._thread.start()

    def restart(self) -> None:
        """Note that a round begins. This does not wake the thread, so short rounds cost nothing."""
        self._began = time.monotonic()
        self._next = self._began + FIRST_SECONDS

    def stop(self) -> None:
        """End the thread, and wait for it."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(min(FIRST_SECONDS, self._next - time.monotonic())):
            if (now := time.monotonic()) >= self._next:
                self._next = now + self._interval
                self._report(now - self._began)
