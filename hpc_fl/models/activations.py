"""Estimate the memory of activations and gradients from passes over a few samples."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.models.deferred.operators import Operator, tensors_in


class StepMemory(NamedTuple):
    """A step's peak bytes of activations and gradients, and its widest tensor's bytes per sample."""

    peak: int
    widest: int


class _Allocations(TorchDispatchMode):
    """Records, for each new tensor, its bytes and those of all new tensors that are alive."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.timeline, self._live = [(0, 0)], 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Otherwise torch imports its compiler.

    def __torch_dispatch__(
        self, func: Operator, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        output = func(*args, **(kwargs or {}))
        created = () if func.is_view else _storages(output) - _storages((args, kwargs))
        for storage in sorted(created, key=len):
            self.add(storage.nbytes())
            self.timeline.append((self._live, storage.nbytes()))
            weakref.finalize(storage, self.add, -storage.nbytes())
        return output

    def add(self, nbytes: int) -> None:
        self._live += nbytes


def _storages(tree: object) -> set[torch.UntypedStorage]:
    return {one.untyped_storage() for one in tensors_in(tree) if one.layout == torch.strided}


def step_memory(
    module: nn.Module, loss: Callable[[int], Tensor], batch_size: int, accumulates: bool = False
) -> StepMemory:
    """Extrapolate the allocations of a forward and backward pass from two and three samples.

    Args:
        module: The module, usually deferred. The passes may change its buffers.
        loss: A function that computes the module's loss for a given number of samples.
        batch_size: The number of samples to extrapolate to.
        accumulates: Whether the gradients of an earlier batch exist throughout the pass.

    Returns:
        The estimate, which excludes the weights and the workspaces inside operators.
    """
    two, three = (np.array(_timeline(module, loss, count, accumulates)) for count in (2, 3))
    if two.shape != three.shape:  # The operations depend on the data, so only the peaks are comparable.
        two, three = two.max(0, keepdims=True), three.max(0, keepdims=True)
    per_sample = (three - two).clip(min=0)
    return StepMemory(int((two + (batch_size - 2) * per_sample)[:, 0].max()), int(per_sample[:, 1].max()))


def _timeline(
    module: nn.Module, loss: Callable[[int], Tensor], count: int, accumulates: bool
) -> list[tuple[int, int]]:
    trained: list[Any] = [one for one in module.parameters() if one.requires_grad]
    allocations = _Allocations()
    allocations.add(sum(one.nbytes for one in trained) if accumulates else 0)

    def drop_gradient(parameter: Tensor) -> None:
        """Free a gradient but keep counting it, so that measuring does not need the model's size."""
        allocations.add(0 if accumulates else parameter.nbytes)
        parameter.grad = None

    handles = [one.register_post_accumulate_grad_hook(drop_gradient) for one in trained]
    with allocations, torch.enable_grad():
        torch.autograd.backward(loss(count))
    for handle in handles:
        handle.remove()
    return allocations.timeline
