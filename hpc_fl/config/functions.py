"""Imports the user's own functions, which a configuration names as ``package.module:function``."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

from hpc_fl.errors import ConfigError

FUNCTION_NAME: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*")


def search_working_directory() -> None:
    """Make the modules in the working directory importable."""
    if "" not in sys.path and str(Path.cwd()) not in sys.path:
        sys.path.insert(0, str(Path.cwd()))


def search_first(folder: Path | None) -> None:
    """Put the folder ``pythonpath``, if there is one, before all others on Python's search path."""
    if folder is None:
        return
    search_working_directory()  # Otherwise the first import would put that directory in front.
    if str(folder) in sys.path:
        sys.path.remove(str(folder))
    sys.path.insert(0, str(folder))


def import_function(name: str, key_path: str) -> Callable[..., Any]:
    """Import a user's function by its name, ``package.module:function``, also from the working directory.

    Args:
        name: The function's name.
        key_path: The configuration key, for error messages.

    Raises:
        ConfigError: If the name cannot be imported or is not callable.
    """
    search_working_directory()
    try:
        function = resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"{key_path}: {name!r} cannot be loaded: {error}") from error
    if not callable(function):
        raise ConfigError(f"{key_path}: {name!r} is a {type(function).__name__}, expected a function")
    return function  # type: ignore[no-any-return]
