"""Imports the user's own functions, which a configuration names as ``package.module:function``."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

from hpc_fl.errors import ConfigError

FUNCTION_NAME: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*")
_PYTHONPATH: Final[list[str]] = []
"""The folder of the last call of :func:`search_first`, if it had one."""


def search_working_directory() -> None:
    """Make the modules in the working directory importable."""
    if "" not in sys.path and str(Path.cwd()) not in sys.path:
        sys.path.insert(0, str(Path.cwd()))


def search_first(folder: Path | None) -> None:
    """Put the folder ``pythonpath``, if there is one, before all others on Python's search path."""
    _PYTHONPATH[:] = [] if folder is None else [str(folder)]
    if folder is None:
        return
    search_working_directory()  # Otherwise the first import would put that directory in front.
    if str(folder) in sys.path:
        sys.path.remove(str(folder))
    sys.path.insert(0, str(folder))


def _require_no_other_module(name: str, key_path: str) -> None:
    """Raise ConfigError if a namesake of a module in the folder ``pythonpath`` is already imported."""
    module = name.partition(":")[0].partition(".")[0]
    imported = getattr(sys.modules.get(module), "__file__", None)
    wanted = PathFinder.find_spec(module, _PYTHONPATH)
    if imported and wanted and wanted.origin and Path(imported).resolve() != Path(wanted.origin).resolve():
        raise ConfigError(
            f"{key_path}: pythonpath has {wanted.origin}, but this process has already imported {imported} "
            f"as {module}. Rename one of them, or start each run in a process of its own."
        )


def import_function(name: str, key_path: str) -> Callable[..., Any]:
    """Import a user's function by its name, ``package.module:function``, also from the working directory.

    Args:
        name: The function's name.
        key_path: The configuration key, for error messages.

    Raises:
        ConfigError: If the name cannot be imported or is not callable.
    """
    search_working_directory()
    _require_no_other_module(name, key_path)
    try:
        function = resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"{key_path}: {name!r} cannot be loaded: {error}") from error
    if not callable(function):
        raise ConfigError(f"{key_path}: {name!r} is a {type(function).__name__}, expected a function")
    return function  # type: ignore[no-any-return]
