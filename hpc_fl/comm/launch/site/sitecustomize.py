"""Exit handling for programs under ``hpc-fl run``: one traceback, and the first failing rank's exit code.

Python imports only the first ``sitecustomize`` on its path, so this one runs the installation's own, if any.
"""

import os
import sys
import traceback
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from hpc_fl.comm.launch.liveness import leave_report, report_left
from hpc_fl.errors import EXIT_FAILURE

_RANK = int(os.environ.setdefault("HPC_FL_RANK_PROCESS", str(os.getpid())))
"""The process id of the rank. Its child processes inherit this module, but report nothing."""
_HERE = str(Path(__file__).parent)


def _report_first_exception(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    text = "".join(traceback.format_exception(kind, error, trace))
    if os.getpid() != _RANK or (not leave_report(EXIT_FAILURE, text) and not report_left()):
        sys.__excepthook__(kind, error, trace)


class _Exit(SystemExit):
    """A SystemExit that reports a nonzero code to the launcher if uncaught. Python has no hook for that."""

    def __del__(self) -> None:
        # Without a calling frame, the exception was not caught and the program is exiting.
        if os.getpid() == _RANK and sys._getframe().f_back is None and self.code:
            code = self.code if isinstance(self.code, int) else EXIT_FAILURE
            leave_report(code, f"a rank exited with code {code}\n")


def _exit(status: Any = None, /) -> NoReturn:
    raise _Exit(status)


sys.excepthook, sys.exit = _report_first_exception, _exit
_shadowed = PathFinder.find_spec("sitecustomize", [place for place in sys.path if place != _HERE])
if _shadowed is not None and _shadowed.loader is not None:
    _shadowed.loader.exec_module(module_from_spec(_shadowed))
