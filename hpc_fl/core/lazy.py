"""Packages whose public names are imported on first use, so that importing one of their modules is cheap."""

import ast
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from inspect import getsource
from typing import Any


def lazy_exports(package: str) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return ``__getattr__`` and ``__dir__`` for the names that ``package`` imports under ``TYPE_CHECKING``.

    Those imports are the only list of the names' modules, so type checkers and the run time cannot disagree.
    """

    def find(name: str) -> Any:
        if name.startswith("__") or name not in (homes := lazy_homes(package)):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(homes[name]), name)

    return find, lambda: sorted({*vars(sys.modules[package]), *lazy_homes(package)})


@cache
def lazy_homes(package: str) -> dict[str, str]:
    """Map each name that a module imports inside a top-level ``if`` to the module that it comes from."""
    return {
        alias.name: line.module
        for block in ast.parse(getsource(sys.modules[package])).body
        if isinstance(block, ast.If)
        for line in block.body
        if isinstance(line, ast.ImportFrom) and line.module
        for alias in line.names
    }
