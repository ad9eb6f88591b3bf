"""The ``hpc-fl`` command line. Commands import their dependencies lazily, because torch takes seconds."""

import sys
import time
from typing import Final, NoReturn

import typer

from hpc_fl.cli import batch, export, keys, lead, measure, predict, privacy, run, show, site, start  # noqa: F401 - they register their commands
from hpc_fl.cli.app import app
from hpc_fl.comm.launch.one_host import confine_to_host
from hpc_fl.errors import HpcFlError, escape_controls, exit_code_of

__all__ = ["app", "main"]

_ERROR_GRACE_SECONDS: Final = 5.0
"""How long other ranks wait for rank 0 to print the error. mpirun kills it as soon as any rank exits."""


def fail(error: HpcFlError) -> NoReturn:
    """Print the error once, however many ranks raised it, and exit with its code."""
    from hpc_fl.comm.launch.liveness import leave_report, let_mpirun_read, report_left
    from hpc_fl.comm.runtime import launched

    launch = launched()
    code = exit_code_of(error)
    text = "".join(f"hpc-fl: {line}\n" for line in escape_controls(str(error)).splitlines())

    # If hpc-fl started mpirun, the first rank that fails leaves its error in a file. That launcher prints it
    # and ends the job, because under ULFM mpirun would wait for ever if only some ranks fail. Without such a
    # file, rank 0 prints the error.
    if not leave_report(code, text) and not report_left():
        if launch is None or launch.rank == 0:
            typer.echo(text, err=True, nl=False)
            let_mpirun_read()
        else:
            time.sleep(_ERROR_GRACE_SECONDS)
    sys.exit(code)


def main() -> None:
    """Run ``hpc-fl``, turning an :class:`HpcFlError` into a message and an exit code."""
    confine_to_host()
    try:
        app()
    except HpcFlError as error:
        fail(error)
