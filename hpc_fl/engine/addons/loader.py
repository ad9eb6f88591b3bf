"""The lazy loader of the add-on for sites."""

from importlib import import_module
from typing import Any


def load_sites(module: str) -> Any:
    """Import a module of :mod:`hpc_fl.sites`. The caller declares its interface as a protocol."""
    return import_module(f"hpc_fl.sites.{module}")
