"""Finds the threads that a test leaves running, which would disturb later tests."""

import gc
import sys
import threading
import time
from contextlib import contextmanager

import pytest

GRACE = 10.0
"""The seconds in which a thread that was told to stop must end, even on a busy machine."""


def belongs_to_library(thread):
    """Return whether a thread runs a library's code, as tqdm's monitor and the workers of a pool do."""
    target = getattr(thread, "_target", None) or getattr(thread, "function", None) or type(thread)
    name = getattr(target, "__module__", None) or type(target).__module__
    file = getattr(sys.modules.get(name), "__file__", None) or ""
    is_foreign = isinstance(thread, threading._DummyThread)  # Compiled code has started it.
    return is_foreign or name.startswith(("concurrent.", "multiprocessing.")) or "site-packages" in file


@contextmanager
def no_thread_left(grace=GRACE):
    """Fail if a thread of the package or the tests starts in the block, and does not end."""
    before = set(threading.enumerate())
    yield
    started = [thread for thread in set(threading.enumerate()) - before if not belongs_to_library(thread)]
    deadline = time.monotonic() + grace
    for thread in started:
        thread.join(grace / 100)
        if thread.is_alive():
            gc.collect()  # Some threads end with their owner.
            thread.join(max(0, deadline - time.monotonic()))
    if running := sorted(thread.name for thread in started if thread.is_alive()):
        pytest.fail(f"the test has left threads running: {running}", pytrace=False)
