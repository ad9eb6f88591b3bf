"""Repeats a call of the user's function that has failed after a stop signal.

A batch system sends the signal to all of a job's processes, and so kills the workers of a user's DataLoader.
A second call starts new workers, and lets the run reach its checkpoint.
"""

import gc
import traceback
import warnings
from collections.abc import Callable

from hpc_fl.comm.guard import received_stop_signal
from hpc_fl.errors import FailedStopError


def repeated_after_stop[Result](call: Callable[[], Result], name: str) -> Result:
    """Return ``call()``, which must undo its changes if it fails. ``name`` is the function's key.

    Raises:
        FailedStopError: With the second traceback, if the repeated call fails too.
    """
    try:
        return call()
    except Exception as error:
        if (signal := received_stop_signal()) is None:
            raise
        failure = f"{name}: the function failed after {signal}"
        # The error's text may quote samples, so only its class is shown.
        warnings.warn(f"{failure} ({type(error).__name__}), and is called once more", stacklevel=2)
    gc.collect()  # As long as a DataLoader's iterator lives, torch raises an error for its dead workers.
    try:
        return call()
    except Exception as error:
        raise FailedStopError(f"{failure}, and again:\n{traceback.format_exc().rstrip()}") from error
