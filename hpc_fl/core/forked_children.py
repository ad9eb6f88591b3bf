"""Lets a rank's forked children obey only their parent's SIGTERM. Only the standard library is imported.

A batch system sends SIGTERM to every process of a job. The rank then finishes its round, and needs its
children for that: ``Pool.map`` waits for ever for a worker that has died. But a pool also ends its workers
with that signal. Only a thread that waits for a blocked signal learns who has sent it.
"""

import gc
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_SIGTERM: Final = frozenset((signal.SIGTERM,))
_PARENT_CHECK_SECONDS: Final = 0.5
_WATCHER: Final = "parent's SIGTERM"


class _Forks(threading.local):
    """The number of open blocks of :func:`protecting_forks`, and each thread's mask before its fork."""

    protections = 0
    was_blocked = True


_forks: Final = _Forks()


@contextmanager
def protecting_forks() -> Iterator[None]:
    """Have each child that forks within the block obey only its parent, and drop its handler of SIGTERM."""
    _Forks.protections += 1
    try:
        yield
    finally:
        _Forks.protections -= 1


def obey_only_parent() -> None:
    """Hold back another process's SIGTERM until this one's parent has ended. Call it in the only thread."""
    if any(thread.name == _WATCHER for thread in threading.enumerate()):
        return
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGTERM)
    threading.Thread(target=_watch, args=(os.getppid(),), name=_WATCHER, daemon=True).start()


def _watch(parent: int) -> None:
    is_held_back = False
    while True:
        received = signal.sigtimedwait(_SIGTERM, _PARENT_CHECK_SECONDS)
        is_held_back |= received is not None
        is_ordered = received is not None and received.si_pid in (parent, os.getpid())
        if is_ordered or (is_held_back and os.getppid() != parent):
            is_held_back = False
            _deliver()


def _deliver() -> None:
    """Let SIGTERM take its course, which a handler of the child's own may decide."""
    loading = sys.modules.get("torch.utils.data")
    if loading is not None and loading.get_worker_info() is not None:
        os._exit(0)  # So does torch's own handler, since a DataLoader reports any other end as an error.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGTERM)
    signal.raise_signal(signal.SIGTERM)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGTERM)
    # The main thread runs that handler, and may be waiting. It has inherited a handler for this signal.
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)


def _before_fork() -> None:
    """Block SIGTERM, so that one which reaches the child at once does not go to the inherited handler."""
    _forks.was_blocked = True
    if _Forks.protections:
        _forks.was_blocked = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, _SIGTERM)


def _in_parent() -> None:
    if not _forks.was_blocked:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGTERM)


def _in_child() -> None:
    if not _Forks.protections:
        return
    signal.set_wakeup_fd(-1)
    if gc.isenabled():
        obey_only_parent()
        return
    # subprocess turns the collector off around a preexec_fn. Its program would inherit a blocked signal.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGTERM)


os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)
