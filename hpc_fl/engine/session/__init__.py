"""A run from start to finish: it opens the run folder, builds the objects, trains and writes the report."""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.engine.session.entry import train
    from hpc_fl.engine.session.files import make_sinks, write_beginning, write_trace
    from hpc_fl.engine.session.request import run_sessions
    from hpc_fl.engine.session.result import Result
    from hpc_fl.engine.session.session import Session

__all__ = ["Result", "Session", "make_sinks", "run_sessions", "train", "write_beginning", "write_trace"]

# The features import this package's interface for them, and a session imports the features.
__getattr__, __dir__ = lazy_exports(__name__)
