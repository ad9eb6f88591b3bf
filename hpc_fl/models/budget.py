"""Interrupt a model factory before its parameters exhaust host memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Final

from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy

from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.errors import ModelError


class OverBudget(BaseException):
    """The parameters exceed the budget. Like KeyboardInterrupt, this passes a factory's error handling."""


@dataclass
class _Budget:
    remaining: float
    largest: float


_BUDGET: Final = ContextVar[_Budget | None]("parameter budget", default=None)


@contextmanager
def parameter_budget(total: float, largest: float) -> Iterator[None]:
    """Limit the bytes of the CPU parameters that this thread registers.

    Layers register a parameter before they initialise it, so its pages have not been touched yet.

    Raises:
        OverBudget: If all parameters together exceed ``total``.
        ModelError: If one parameter exceeds ``largest``.
    """
    _install_hook()
    token = _BUDGET.set(_Budget(total, largest))
    try:
        yield
    finally:
        _BUDGET.reset(token)


@cache
def _install_hook() -> None:
    # The hook is never removed, because other threads iterate over torch's hooks while they build modules.
    register_module_parameter_registration_hook(_charge)


def _charge(module: nn.Module, name: str, parameter: Tensor) -> None:
    budget = _BUDGET.get()
    if budget is None or is_lazy(parameter) or not parameter.is_cpu or parameter.is_sparse:
        return
    if parameter.nbytes > budget.largest:
        raise ModelError(
            f"the model does not fit: {type(module).__name__}.{name} of shape {tuple(parameter.shape)} alone "
            f"takes {format_bytes(parameter.nbytes)} on the host, where {format_bytes(budget.largest)} are "
            "available. Use smaller layers or a host with more memory."
        )
    budget.remaining -= parameter.nbytes
    if budget.remaining < 0:
        raise OverBudget
