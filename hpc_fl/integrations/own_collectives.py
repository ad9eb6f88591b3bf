"""Finds collectives in a script's classes, which need all ranks to evaluate equally many rows."""

import re
import sys
from collections.abc import Iterator
from inspect import getsource, isfunction, ismodule
from typing import Any, Final

_COLLECTIVE: Final = re.compile(r"all_gather(?!_object)|dist\w*\.gather\(|all_reduce|barrier")
_CALL: Final = re.compile(r"([\w.]+)\(")
_FRAMEWORKS: Final = {"hpc_fl", "lightning", "lightning_fabric", "pytorch_lightning", "torch", "torchmetrics"}


def has_collectives(owner: object) -> bool:
    """Return whether the source of an object's class, or of the functions it calls, names a collective."""
    pending: list[Any] = [*type(owner).__mro__]
    seen: set[Any] = set()
    while pending:
        code = pending.pop()
        package = str(code.__module__).partition(".")[0]
        if code in seen or package in _FRAMEWORKS or package in sys.stdlib_module_names:
            continue
        seen.add(code)
        try:
            source = getsource(code)
        except (OSError, TypeError):  # Without a source, a collective cannot be ruled out.
            return True
        if _COLLECTIVE.search(source):
            return True
        pending += _called_functions(source, code.__module__)
    return False


def _called_functions(source: str, module: str) -> Iterator[Any]:
    """Yield the functions that ``source`` calls by a global name, such as ``utils.collect``."""
    for call in _CALL.findall(source):
        found: Any = sys.modules.get(module)
        for name in call.split("."):
            found = vars(found).get(name) if ismodule(found) else None
        if isfunction(found):
            yield found
