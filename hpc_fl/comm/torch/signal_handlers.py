"""The time that a script's own signal handlers get before the monitor ends its process.

When a launcher signals all ranks, those without a handler die at once, and that ends the job. A rank that
writes an emergency checkpoint must be allowed to finish. Only the standard library is imported.

An ``except KeyboardInterrupt`` block may finish too. Collectives with a dead rank raise meanwhile.
"""

import signal
import sys
import threading
import time
from collections.abc import Sequence
from typing import Final

from hpc_fl.comm.guard import StopSignals

GRACE_SECONDS: Final = 30.0
"""The time for a signal to arrive, and for a script to act on a flag that it sets. It is torchrun's too."""
_GLANCE_SECONDS: Final = 0.05
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def wait_for_handlers(script_ended: threading.Event) -> None:
    """Return once the script has ended, or has had its time to react to a signal.

    A script without a handler of its own gets no time. One with a handler gets `GRACE_SECONDS`, and beyond
    that as long as the handler runs. An ``except KeyboardInterrupt`` block counts as a running handler.
    """
    handlers = [handler for handler in map(signal.getsignal, _SIGNALS) if _is_of_script(handler)]
    end = time.monotonic() + (GRACE_SECONDS if handlers else 0)
    while time.monotonic() < end or _is_running(handlers) or _is_interrupted():
        if script_ended.wait(_GLANCE_SECONDS):
            return


def _is_of_script(handler: object) -> bool:
    # StopSignals asks for a checkpoint of all ranks, which a failed job cannot write.
    is_ours = isinstance(getattr(handler, "__self__", None), StopSignals)
    return callable(handler) and handler is not signal.default_int_handler and not is_ours


def _is_running(handlers: Sequence[object]) -> bool:
    """Return whether the main thread is inside one of these functions, methods, partials or objects."""
    # A partial keeps its function in `func`, and a callable object runs the __call__ of its class.
    functions = [getattr(handler, "func", handler) for handler in handlers]
    functions += [type(function).__call__ for function in functions]
    codes = {getattr(function, "__code__", None) for function in functions}
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code not in codes:
        frame = frame.f_back
    return frame is not None


def _is_interrupted() -> bool:
    """Return whether the main thread is handling a KeyboardInterrupt."""
    error = sys._current_exceptions().get(threading.main_thread().ident or 0)
    return isinstance(error, KeyboardInterrupt)
