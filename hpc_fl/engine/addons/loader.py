"""The lazy loader of the add-ons, and of the other built-in components that a configuration names."""

from collections.abc import Callable
from functools import cache
from pkgutil import resolve_name
from threading import RLock
from types import ModuleType
from typing import Any, Final

from hpc_fl.core.lazy import lazy_homes

IMPORTING: Final = RLock()
"""Hold this lock to import an optional part. Ranks that are threads can otherwise deadlock on a package."""


def load_built_in(name: str) -> Any:
    """Import ``module:attribute`` of hpc_fl, or the module itself if the attribute is empty."""
    with IMPORTING:
        return resolve_name(f"hpc_fl.{name}")


def load_sites(module: str) -> Any:
    """Import a module of :mod:`hpc_fl.sites`. The caller declares its interface as a protocol."""
    return load_built_in(f"sites.{module}:")


def on_first_use(add_on: str) -> Callable[[str], Any]:
    """Return ``__getattr__`` for an add-on's module, which lists its names under ``TYPE_CHECKING``.

    The first use of any name imports them all. That use is in the set-up, so no round waits for an import.
    """

    def find(name: str) -> Any:
        if name.startswith("__") or name not in lazy_homes(add_on):
            raise AttributeError(f"module {add_on!r} has no attribute {name!r}")
        return getattr(_import_homes(add_on)[name], name)

    return find


@cache
def _import_homes(add_on: str) -> dict[str, ModuleType]:
    """Import all names of an add-on, and return the module that each comes from."""
    with IMPORTING:
        homes = lazy_homes(add_on)
        return {name: __import__(home, fromlist=[name]) for name, home in homes.items()}
