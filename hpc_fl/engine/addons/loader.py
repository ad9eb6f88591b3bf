"""The lazy loader of the add-ons, and of the other built-in components that a configuration names."""

from pkgutil import resolve_name
from threading import RLock
from typing import Any, Final

_LOADING: Final = RLock()
"""Ranks may be threads. Two that enter one package through different modules can deadlock on import locks."""


def load_built_in(name: str) -> Any:
    """Import ``module:attribute`` of hpc_fl, or the module itself if the attribute is empty."""
    with _LOADING:
        return resolve_name(f"hpc_fl.{name}")


def load_sites(module: str) -> Any:
    """Import a module of :mod:`hpc_fl.sites`. The caller declares its interface as a protocol."""
    return load_built_in(f"sites.{module}:")
