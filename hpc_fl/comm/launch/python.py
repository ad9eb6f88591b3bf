"""The command that runs this installation of hpc_fl in another process."""

import sys
from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).resolve().parents[2]


def module_command(module: str = "hpc_fl") -> list[str]:
    """Return ``python -m module`` for a process that starts in the working directory.

    Python searches that directory first, so another checkout there would hide the package that this process
    runs, such as a container's. ``-P`` prevents that. The user's own modules are still found, through
    :func:`hpc_fl.config.functions.search_working_directory`.
    """
    local = Path(_PACKAGE.name)
    is_hidden = local.exists() and not local.samefile(_PACKAGE)
    flags = ["-P"] if is_hidden else []
    return [sys.executable, *flags, "-m", module]
