"""The import of a framework, which hpc_fl does not depend on."""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def import_framework(*names: str) -> Any:
    """Return the first of the packages ``names`` that is already imported, or else the first installed one.

    Raises:
        ModuleNotFoundError: If none is installed.
    """
    imported = [name for name in names if sys.modules.get(name)]
    usable = imported or [name for name in names if find_spec(name)]
    if not usable:
        raise ModuleNotFoundError(
            f"hpc_fl.integrations.{names[0]} needs the package {names[0]}: pip install {names[0]}",
            name=names[0],
        )
    return import_module(usable[0])
