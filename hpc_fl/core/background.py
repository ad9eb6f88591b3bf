"""Hands work to a thread, also in a script whose main thread has ended."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor


def submit[T](pool: ThreadPoolExecutor, work: Callable[[], T]) -> Future[T]:
    """Submit ``work``, or do it now if Python has shut its pools down because the main thread has ended."""
    try:
        return pool.submit(work)
    except RuntimeError:
        pool.shutdown()  # Earlier work comes first.
    done = Future[T]()
    try:
        done.set_result(work())
    except Exception as error:
        done.set_exception(error)
    return done
