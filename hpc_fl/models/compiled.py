"""Turn off ``torch.compile`` in a module, without changing the names of its parameters."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any, Final, NamedTuple

import torch
from torch import nn

from hpc_fl.core.backends import SharedSetting

EAGER: Final = SharedSetting(lambda: torch.compiler.set_stance("force_eager"))
"""A context in which compiled functions run their own Python code."""


class _Replaced(NamedTuple):
    """An attribute of a layer, with the value that calls compiled code."""

    attributes: dict[str, Any]
    name: str
    value: Any


def eager_trial() -> AbstractContextManager[None]:
    """Return a context for a trial pass with temporary hooks, which compiled code would skip or trace."""
    return EAGER if "torch._dynamo" in sys.modules else nullcontext()  # Importing Dynamo takes seconds.


def disable_compilation(module: nn.Module) -> Callable[[], None]:
    """Make ``module`` and its layers run their own Python code, and return a function that undoes this."""
    replaced = [entry for layer in module.modules() for entry in disable_compilation_of(layer)]

    def undo() -> None:
        for attributes, name, value in replaced:
            attributes[name] = value

    return undo


def disable_compilation_of(layer: nn.Module) -> list[_Replaced]:
    """Make one layer run its own Python code, whatever its children do, and return what it had before."""
    compiler = sys.modules.get("torch._dynamo.eval_frame")  # slow to import, and loaded by torch.compile
    attributes = vars(layer)
    replaced = []
    if compiler is not None and isinstance(layer, compiler.OptimizedModule):
        replaced.append(_Replaced(attributes, "forward", attributes["forward"]))
        attributes["forward"] = _call_of(layer._orig_mod)
    if attributes.get("_compiled_call_impl") is not None:  # from Module.compile()
        replaced.append(_Replaced(attributes, "_compiled_call_impl", attributes.pop("_compiled_call_impl")))
    return replaced


def outside_compiled_code[Function: Callable[..., Any]](function: Function) -> Function:
    """Return a hook that ``torch.compile`` calls as it is, and does not trace."""
    if "torch._dynamo" not in sys.modules:  # Nothing is compiled, and importing Dynamo takes seconds.
        return function
    untraced: Function = torch.compiler.disable(function)  # type: ignore[no-untyped-call]
    return untraced


def uncompiled_name(path: str) -> str:
    """Return the name that a submodule would have without ``torch.compile``'s wrappers."""
    return ".".join(part for part in path.split(".") if part != "_orig_mod")


def _call_of(module: nn.Module) -> Callable[..., Any]:
    """Return a function that calls ``module`` with its hooks, and has the signature of its ``forward``."""

    @wraps(module.forward)
    def call(*args: Any, **kwargs: Any) -> Any:
        return module(*args, **kwargs)

    return call
