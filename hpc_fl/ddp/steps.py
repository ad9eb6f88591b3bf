"""The steps of all torch optimisers in the process, which a communication hook is not told of.

A script need not pass its optimiser, may replace it, and may hide it in a wrapper. torch's global step hooks
reach every subclass of ``Optimizer`` in all those cases.
"""

import threading
from collections.abc import Collection, Iterator
from typing import Final, Protocol
from weakref import WeakSet

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle


class StepObserver(Protocol):
    """Is told of each step of an optimiser that has some of ``parameters``, and of which it has."""

    @property
    def parameters(self) -> Collection[nn.Parameter]: ...

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None: ...

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None: ...


_LOCK: Final = threading.Lock()
_OBSERVERS: Final[WeakSet[StepObserver]] = WeakSet()
_HOOKS: Final[list[RemovableHandle]] = []
"""They are never removed, because another thread's step may be iterating over torch's hooks."""


def observe_steps(observer: StepObserver) -> None:
    """Tell ``observer`` of all steps for as long as it exists."""
    with _LOCK:
        _OBSERVERS.add(observer)
        if not _HOOKS:
            _HOOKS.extend(
                [register_optimizer_step_pre_hook(_before), register_optimizer_step_post_hook(_after)]
            )


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the parameters of all groups."""
    return [param for group in optimizer.param_groups for param in group["params"]]


def _concerned(optimizer: Optimizer) -> Iterator[tuple[StepObserver, list[nn.Parameter]]]:
    with _LOCK:
        observers = list(_OBSERVERS)
    # Some wrappers subclass Optimizer without its attributes.
    stepped = parameters_of(optimizer) if observers and hasattr(optimizer, "param_groups") else []
    for observer in observers:
        if shared := list(filter(observer.parameters.__contains__, stepped)):
            yield observer, shared


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _before(optimizer: Optimizer, *_: object) -> None:
    for observer, parameters in _concerned(optimizer):
        observer.before_step(optimizer, parameters)


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _after(optimizer: Optimizer, *_: object) -> None:
    for observer, parameters in _concerned(optimizer):
        observer.after_step(optimizer, parameters)
