"""A rank's exit code, and the hooks that run if the other ranks keep running or a script ends MPI.

A rank stays alive at its exit until all ranks exit, as MPI requires. Its launcher therefore sees no exit
code, and Python does not tell exit handlers the code either. Only the standard library is imported.
"""

import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any, Final, NoReturn
from weakref import WeakSet

from hpc_fl.errors import EXIT_FAILURE, escape_controls

ALONE_AFTER: Final = 5.0
"""Seconds within which ranks that exit for the same reason have all done so."""
WHEN_ALONE: Final[list[Callable[[], None]]] = []
"""Functions that run once, when this rank has waited that long at its exit."""
COLLECTIVE_QUEUES: Final[WeakSet[Any]] = WeakSet()
"""The ``CollectiveQueue`` objects that may have collectives in flight."""
BEFORE_MPI_ENDS: Final[list[Callable[[], object]]] = []
"""Exit handlers that use MPI, and so also run, the last first, in ``MPI.Finalize()``."""
MPI_ENDS: Final = threading.Event()
"""Set after those functions. Any later call of MPI would abort the job."""
MPI_THREADS: Final[WeakSet[threading.Thread]] = WeakSet()
"""The threads that poll MPI until ``MPI_ENDS`` is set."""
_PRINT_AFTER: Final = 1.0
"""The seconds in ``MPI.Finalize()`` after which an exception in flight is printed, well before an abort."""
_listeners: Final[list[tuple[int, Callable[[int], object]]]] = []


def on_exit_code(listener: Callable[[int], object]) -> None:
    """Call ``listener`` with the exit code if a later ``sys.exit`` ends this very process."""
    _listeners.append((os.getpid(), listener))
    sys.exit = _exit


def exits_alone() -> None:
    """Run those functions of :data:`WHEN_ALONE` that have not run yet."""
    while WHEN_ALONE:
        WHEN_ALONE.pop()()


def stop_using_mpi() -> None:
    """Finish this rank's communication, and stop its threads.

    The order is that of Python's exit, because other ranks may exit without calling ``MPI.Finalize()``.
    """
    # After a call in a `finally` block, ranks that wait would abort the job before Python prints its error.
    reminder = threading.Timer(_PRINT_AFTER, _print_in_flight, [sys.exception()])
    if isinstance(sys.exception(), Exception):
        reminder.start()
    try:
        for queue in list(COLLECTIVE_QUEUES):
            queue.close()
        for finish in reversed(BEFORE_MPI_ENDS):
            finish()
    finally:
        reminder.cancel()
        MPI_ENDS.set()
        for thread in list(MPI_THREADS):
            thread.join(ALONE_AFTER)  # It may wait for a rank that has stopped answering.


def _print_in_flight(error: Exception) -> None:
    heading = "This rank waits for the others in MPI.Finalize(), during this exception:\n"
    sys.stderr.write(escape_controls("".join([heading, *traceback.format_exception(error)])))
    sys.stderr.flush()


class _Exit(SystemExit):
    """A SystemExit that notices when nothing has caught it."""

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "code" and sys._getframe().f_back is None:  # Python itself asks, in order to exit.
            for process, listener in _listeners:
                if process == os.getpid():  # A forked child has inherited its parent's listeners.
                    # As in Python, None stands for 0, and a message for a failure.
                    exit_code = (value or 0) if isinstance(value, int | None) else EXIT_FAILURE
                    listener(exit_code)
        return value


def _exit(status: Any = None, /) -> NoReturn:
    raise _Exit(status)
