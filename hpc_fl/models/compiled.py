"""Turn off ``torch.compile`` in a module, without changing the names of its parameters."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any, Final

import torch
from torch import nn

from hpc_fl.core.backends import SharedSetting

EAGER: Final = SharedSetting(lambda: torch.compiler.set_stance("force_eager"))
"""A context in which compiled functions run their own Python code."""


def eager_trial() -> AbstractContextManager[None]:
    """Return a context for a trial pass with temporary hooks, which compiled code would skip or trace."""
    return EAGER if "torch._dynamo" in sys.modules else nullcontext()  # Importing Dynamo takes seconds.


def disable_compilation(module: nn.Module) -> Callable[[], None]:
    """Make ``module`` and its layers run their own Python code, and return a function that undoes this."""
    compiler = sys.modules.get("torch._dynamo.eval_frame")  # slow to import, and loaded by torch.compile
    replaced: list[tuple[dict[str, Any], str, Any]] = []
    for layer in module.modules():
        attributes = vars(layer)
        if compiler is not None and isinstance(layer, compiler.OptimizedModule):
            replaced.append((attributes, "forward", attributes["forward"]))
            attributes["forward"] = _call_of(layer._orig_mod)
        if attributes.get("_compiled_call_impl") is not None:  # from Module.compile()
            replaced.append((attributes, "_compiled_call_impl", attributes.pop("_compiled_call_impl")))

    def undo() -> None:
        for attributes, name, value in replaced:
            attributes[name] = value

    return undo


def uncompiled_name(path: str) -> str:
    """Return the name that a submodule would have without ``torch.compile``'s wrappers."""
    return ".".join(part for part in path.split(".") if part != "_orig_mod")


def _call_of(module: nn.Module) -> Callable[..., Any]:
    """Return a function that calls ``module`` with its hooks, and has the signature of its ``forward``."""

    @wraps(module.forward)
    def call(*args: Any, **kwargs: Any) -> Any:
        return module(*args, **kwargs)

    return call
