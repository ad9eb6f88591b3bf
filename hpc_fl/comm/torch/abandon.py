"""Calls that cannot be interrupted, such as connecting to the other ranks, but need not be waited for."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Final

_GLANCE_SECONDS: Final = 0.01


class AbandonedError(RuntimeError):
    """The caller has stopped waiting for a call."""


def unless_abandoned[T](
    call: Callable[[], T], abandoned: threading.Event, discard: Callable[[T], object]
) -> T:
    """Run ``call`` in a thread, and return its result or raise its error.

    Args:
        call: A function that returns or fails by itself within some time limit.
        abandoned: Ends the wait when it is set.
        discard: Receives a result that comes too late.

    Raises:
        AbandonedError: If ``abandoned`` is set before the call has returned.
    """
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="hpc_fl connect", daemon=True).start()
    while not wait([future], _GLANCE_SECONDS).done:
        if abandoned.is_set():
            # A late error is ignored, and a late result goes to `discard`.
            future.add_done_callback(lambda late: late.exception() or discard(late.result()))
            raise AbandonedError("the group has ended")
    return future.result()
