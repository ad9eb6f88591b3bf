"""Lists every declared kind of message, for the manual's table."""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules

from hpc_fl.comm.gate import kinds
from hpc_fl.comm.gate.kind import MessageKind


def kinds_by_module() -> dict[str, list[MessageKind]]:
    """Return the kinds of each module of :mod:`hpc_fl.comm.gate.kinds`, in the order of their definition."""
    modules = {
        info.name: import_module(f"{kinds.__name__}.{info.name}") for info in iter_modules(kinds.__path__)
    }
    return {
        name: [value for value in vars(module).values() if isinstance(value, MessageKind)]
        for name, module in modules.items()
    }
