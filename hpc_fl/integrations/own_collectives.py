"""Finds the collectives in a script's objects, which need all ranks to evaluate in step.

A missed collective hangs the job, whereas a false match only repeats rows, with a warning. So code that
cannot be followed counts as a gather.

The search collects every name in the code that the script's objects can reach, joins the names with spaces,
and matches the regular expressions below against that text.
"""

import gc
import re
import sys
from collections.abc import Iterator, Mapping
from dis import get_instructions
from enum import IntEnum
from inspect import iscode
from types import CellType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from torch.utils.data import Dataset


class Evenness(IntEnum):
    """The unit of which all ranks have equally many. Each level implies those before it."""

    NOTHING = 0
    BATCHES = 1
    ROWS = 2


_UNREAD: Final = "<unread>"
"""The name that stands for code that could not be searched."""
_NEEDS: Final = {
    Evenness.ROWS: rf"all_gather(?!_object)|all_reduce|all_to_all|distributed\S*(gather|scatter)\b|{_UNREAD}",
    # A metric of torchmetrics communicates in compute(). A qualified name is only held, not called.
    Evenness.BATCHES: r"gather_object|gather_all|barrier|broadcast_object|(?<!\S)compute\b|sync_on_step",
}
_GROUP: Final = r"ProcessGroup|DeviceMesh|process_group|new_group|party_mesh"
_AMBIGUOUS: Final = r"\b(reduce|broadcast)\b"
_COMMUNICATES: Final = rf"strateg(y|ies)\b|(distributed|_parties)(\S*{_AMBIGUOUS}|(?!\S))|{_GROUP}"
"""functools, NumPy and einops have the ambiguous names too, so these count only beside such an owner."""
_LIBRARIES: Final = {
    *sys.stdlib_module_names,
    *("hpc_fl", "lightning", "lightning_fabric", "lightning_utilities", "pytorch_lightning", "torch"),
    *("matplotlib", "numpy", "pandas", "peft", "rich", "scipy", "sklearn", "tokenizers", "torchmetrics"),
    *("einops", "fsspec", "huggingface_hub", "omegaconf", "torchvision", "tqdm", "transformers"),
}
"""The packages whose code is not searched, because a script calls their collectives by the names above."""
_HOLDERS: Final = Mapping, list, tuple, set, SimpleNamespace, CellType, property, classmethod
_MAX_OBJECTS: Final = 200_000
"""Bounds the time of a search that runs into a script's data."""


def needs_of(trainer: Any) -> tuple[Evenness, bool]:
    """Return what a Lightning trainer's module and callbacks need, and whether they use a process group."""
    try:
        names = " ".join(set(_reachable_names(trainer)))
    except Exception:
        names = _UNREAD
    # _NEEDS lists the strictest level first.
    needed = next((level for level, calls in _NEEDS.items() if re.search(calls, names)), Evenness.NOTHING)
    if re.search(_AMBIGUOUS, names) and re.search(_COMMUNICATES, names):
        needed = max(needed, Evenness.BATCHES)
    return needed, bool(re.search(_GROUP, names))


def _is_library(module: object) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _reachable_names(trainer: Any) -> Iterator[str]:
    """Yield the names in all code that the module and the callbacks hold or refer to."""
    pending: list[Any] = [trainer.lightning_module, *trainer.callbacks, *map(vars, trainer.callbacks)]
    seen: dict[int, object] = {id(trainer): trainer}
    while pending and len(seen) < _MAX_OBJECTS:
        obj = pending.pop()
        if id(obj) in seen:
            continue
        seen[id(obj)] = obj

        kind = type(obj)  # isinstance would run the code of a proxy.
        if kind is FunctionType:
            # A library's function gives only its qualified name. The script's own code is searched, and so
            # are the objects that its names refer to.
            pending += obj.__closure__, obj.__defaults__, obj.__kwdefaults__
            if _is_library(obj.__globals__.get("__name__")):
                yield f"{obj.__module__}.{obj.__name__}"
            else:
                names = set(_names_in(obj.__code__))
                yield from names
                pending += _values_of(names, [obj.__globals__, vars(trainer)])
        elif issubclass(kind, type):
            yield obj.__name__
            pending += () if _is_library(obj.__module__) else (*obj.__bases__, *vars(obj).values())
        elif issubclass(kind, ModuleType):
            yield obj.__name__
            pending += () if _is_library(obj.__name__) else vars(obj).values()
        elif not issubclass(kind, Dataset):
            # Any other object leads to its class, and to its contents unless it is a library's plain data.
            pending.append(kind)
            if callable(obj) or issubclass(kind, _HOLDERS) or not _is_library(kind.__module__):
                pending += (held for held in gc.get_referents(obj) if type(held) not in (str, int, float))
            # A metric of torchmetrics with this option communicates in every step.
            if hasattr(kind, "sync_context") and getattr(obj, "dist_sync_on_step", False):
                yield "dist_sync_on_step"
    if pending:  # The search has hit its limit.
        yield _UNREAD


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield the globals and attributes that ``code`` uses, also as strings for ``getattr``."""
    yield from code.co_names
    for instruction in get_instructions(code):
        if iscode(value := instruction.argval):
            yield from _names_in(value)
        elif instruction.opname == "LOAD_CONST" and isinstance(value, str) and value.isidentifier():
            yield value
        else:
            imports_unread_code = instruction.opname == "IMPORT_NAME" and not _is_library(value)
            if imports_unread_code or "import_module" in instruction.argrepr:
                yield _UNREAD


def _values_of(names: set[str], scopes: list[dict[str, Any]]) -> Iterator[Any]:
    """Yield what ``names`` mean in the scopes, and in the modules that they name, as in ``utils.collect``."""
    scopes = [*scopes, {name: sys.modules.get(name) for name in names if _is_library(name)}]
    for scope in scopes:
        for value in map(scope.get, names):
            if not issubclass(type(value), ModuleType):
                yield value
            elif all(vars(value) is not known for known in scopes):
                scopes.append(vars(value))  # The outer loop reaches this scope too.
