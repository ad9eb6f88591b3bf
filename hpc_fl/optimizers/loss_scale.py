"""The factor by which a GradScaler has multiplied the loss of the current backward pass.

A residual must be stored unscaled, because the scale changes between steps. torch does not tell a
communication hook about the scaler, and frameworks create theirs out of the user's sight. The method
``GradScaler.scale`` is therefore wrapped, so that a scaled loss announces its scaler in the backward pass.
"""

import threading
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from hpc_fl.optimizers.buckets.bucketing import in_nested_backward


class _ScaledPass:
    """A backward pass of a scaled loss. The autograd engine owns it as a callback, until the pass ends."""

    def __init__(self, scaler: GradScaler) -> None:
        self.scaler = scaler
        self.task = torch._C._current_graph_task_id()

    def __call__(self) -> None:
        pass


_LOCK: Final = threading.Lock()
_PASSES: Final[WeakValueDictionary[int, _ScaledPass]] = WeakValueDictionary()
"""The scaled backward passes that are running, by the id of their graph task."""
_scaled_losses = 0


def scaled_losses() -> int:
    """Return the number of losses that the process's scalers have scaled since :func:`watch_scalers`."""
    return _scaled_losses


def watch_scalers() -> None:
    """Wrap the ``scale`` method of GradScaler and of the subclasses that override it, once per process."""
    with _LOCK:
        kinds: list[Any] = [GradScaler, *GradScaler.__subclasses__()]
        for kind in kinds:
            scale = vars(kind).get("scale")
            if scale is not None and not hasattr(scale, "announces_scaler"):
                kind.scale = _announcing(scale)


def current_scale(device: torch.device | None = None) -> float | Tensor:
    """Return the loss scale of the backward pass that this thread runs, or 1 if its loss is not scaled.

    For a GPU ``device`` the scale is a scalar there, because reading it would wait for the forward pass.
    """
    task = torch._C._current_graph_task_id()
    # Another thread's pass may end at any time, without the lock. Only valuerefs() copies in one step.
    running = (reference() for reference in _PASSES.valuerefs())
    passes = {scaled_pass.task: scaled_pass for scaled_pass in running if scaled_pass is not None}
    if passes and task not in passes and in_nested_backward():
        # The nested pass of a reentrant activation checkpoint has a higher id than the outer pass.
        task = max((number for number in passes if number < task), default=task)
    if task not in passes:
        return 1.0
    if device is None or device.type == "cpu":
        return passes[task].scaler.get_scale()
    return passes[task].scaler.scale(torch.ones((), dtype=torch.float32, device=device))


def _announcing(scale: Callable[..., Any]) -> Any:
    @wraps(scale)
    def wrapper(scaler: GradScaler, outputs: Any) -> Any:
        global _scaled_losses  # noqa: PLW0603 - the wrapped method is process-wide too
        _scaled_losses += scaler.is_enabled()
        scaled = scale(scaler, outputs)
        return _with_hooks(scaled, scaler) if scaler.is_enabled() else scaled

    vars(wrapper)["announces_scaler"] = True
    return torch.compiler.disable(wrapper)  # type: ignore[no-untyped-call]


def _with_hooks(scaled: Any, scaler: GradScaler) -> Any:
    """Hook a tensor, or each tensor of a nested iterable, and return a container of the same kind."""
    if isinstance(scaled, Tensor):
        if scaled.requires_grad:
            scaled.register_hook(partial(_announce, scaler))  # type: ignore[no-untyped-call]
        return scaled
    hooked = (_with_hooks(output, scaler) for output in scaled)
    return type(scaled)(hooked) if isinstance(scaled, list | tuple) else hooked


def _announce(scaler: GradScaler, _: Tensor) -> None:
    running = _ScaledPass(scaler)
    torch.autograd.Variable._execution_engine.queue_callback(running)
    with _LOCK:
        _PASSES[running.task] = running
