"""Keeps the signals that stop a run from killing a rank's children. Only the standard library is imported.

mpirun, Slurm and a terminal send a signal to all of a rank's processes. The rank then finishes its round, and
needs its children for that, such as a DataLoader's workers. A new program loses its parent's handlers, but
inherits its blocked signals. So the main thread blocks the signals, and another thread receives them.
"""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

_SHIELDED: Final = frozenset((signal.SIGINT, signal.SIGUSR1))
"""SIGTERM is not among them, because a parent ends its children with it. See core/forked_children.py."""
_WAKE: Final = signal.SIGURG
"""Interrupts a wait of the main thread, which runs all handlers. By default this signal does nothing."""
_END: Final = b"\0"


@contextmanager
def shielding_children() -> Iterator[None]:
    """Have children that start within the block never receive SIGINT and SIGUSR1. Needs the main thread."""
    with ExitStack() as stack:
        reader, writer = os.pipe()
        stack.callback(os.close, reader)
        stack.callback(os.close, writer)
        os.set_blocking(writer, False)
        stack.callback(signal.signal, _WAKE, signal.signal(_WAKE, lambda *_: None))
        # Python writes each signal's number there, whichever thread has received it.
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer, warn_on_full_buffer=False))

        receiver = threading.Thread(target=_receive, args=(reader,), name="stop signals", daemon=True)
        receiver.start()
        stack.callback(receiver.join)
        stack.callback(os.write, writer, _END)

        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SHIELDED)
        stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        yield


def _receive(reader: int) -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SHIELDED)
    while (number := os.read(reader, 1)) != _END:
        if number[0] in _SHIELDED:
            signal.pthread_kill(threading.main_thread().ident or 0, _WAKE)


def deliver_raised_signals() -> None:
    """Handle the signals that were sent to this very thread, as by ``signal.raise_signal``, and so wait."""
    if waiting := signal.sigpending() & _SHIELDED:
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, waiting)
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, waiting)
