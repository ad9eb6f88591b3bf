"""A worker's heartbeat in the store, in a thread that may block for as long as the store does not answer."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import count
from typing import Final

from torch._C._distributed_c10d import TCPStore

from hpc_fl.comm.membership_protocol import ANNOUNCEMENT_KEY, VERSION_KEY, Announcement, Status, status_key

_CONNECT_WITHIN: Final = timedelta(seconds=30)
_NEVER: Final = timedelta(days=365)
_JOIN_SECONDS: Final = 1.0


class Heartbeat:
    """Writes a worker's status and reads the announcements.

    Args:
        store: The address and port of the store.
        worker: The worker's id.
        status: Returns the worker's status, given the number of the beat.
        pause: Returns the seconds until the next beat.
        announced: Receives each new announcement, in the heartbeat's thread.

    Attributes:
        beats: The number of beats that the store has answered.
    """

    def __init__(
        self,
        store: tuple[str, int],
        worker: int,
        status: Callable[[int], Status],
        pause: Callable[[], float],
        announced: Callable[[Announcement], None],
    ) -> None:
        self._store = store
        self._key = status_key(worker)
        self._status = status
        self._pause = pause
        self._announced = announced
        self.beats = 0
        self._closed = False
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._beat, name="hpc_fl heartbeat", daemon=True)

    def start(self) -> None:
        """Begin to beat."""
        self._thread.start()

    def beat_now(self) -> None:
        """Write the status without waiting for the next beat."""
        self._wake.set()

    def _beat(self) -> None:
        with suppress(RuntimeError):  # The loss of the store shows in the number of beats.
            store = TCPStore(*self._store, timeout=_CONNECT_WITHIN, wait_for_workers=False)
            seen_version = b""
            store.set_timeout(_NEVER)
            for number in count(1):
                self._wake.clear()
                if self._closed:
                    return
                store.set(self._key, json.dumps(vars(self._status(number))))
                if (version := store.get(VERSION_KEY)) != seen_version:
                    seen_version = version
                    self._announced(Announcement.decode(store.get(ANNOUNCEMENT_KEY)))
                self.beats = number
                self._wake.wait(self._pause())

    def close(self) -> None:
        """End the thread. One that waits for a frozen store is left behind."""
        self._closed = True
        self._wake.set()
        self._thread.join(_JOIN_SECONDS)
