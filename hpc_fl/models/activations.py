"""Estimate the memory of activations and gradients from passes over a few samples."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.models.deferred import DeferredTensor, deferred_tensors
from hpc_fl.models.deferred.operators import Operator, tensors_in
from hpc_fl.models.deferred.storage import DeferredStorage


class EvaluationMemory(NamedTuple):
    """Bytes per sample without autograd: the peak of each stage, and the widest tensor."""

    peaks: list[int]
    widest: int


class _Allocations(TorchDispatchMode):
    """Records each new tensor's stage, the bytes of new tensors alive in that stage, and its own bytes.

    A tensor belongs to the stage whose weights were used last.
    """

    def __init__(self, stages: Mapping[DeferredStorage, int]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.timeline = [(0, 0, 0)]
        self._live = Counter[int]()
        self._stages = stages
        self._stage = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Otherwise torch imports its compiler.

    def __torch_dispatch__(
        self, func: Operator, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        output = func(*args, **(kwargs or {}))
        for operand in tensors_in(args):
            if isinstance(operand, DeferredTensor):
                self._stage = self._stages.get(operand.deferred_storage, self._stage)
        created = () if func.is_view else _storages(output) - _storages((args, kwargs))
        for storage in sorted(created, key=len):
            self.add(storage.nbytes(), self._stage)
            self.timeline.append((self._stage, self._live[self._stage], storage.nbytes()))
            weakref.finalize(storage, self.add, -storage.nbytes(), self._stage)
        return output

    def add(self, nbytes: int, stage: int = 0) -> None:
        self._live[stage] += nbytes


def _storages(tree: object) -> set[torch.UntypedStorage]:
    return {tensor.untyped_storage() for tensor in tensors_in(tree) if tensor.layout == torch.strided}


def step_memory(
    module: nn.Module, loss: Callable[[int], Tensor], batch_size: int, accumulates: bool = False
) -> int:
    """Extrapolate the allocations of a forward and backward pass from two and three samples.

    Args:
        module: The module, usually deferred. The passes may change its buffers.
        loss: A function that computes the module's loss for a given number of samples.
        batch_size: The number of samples to extrapolate to.
        accumulates: Whether the gradients of an earlier batch exist throughout the pass.

    Returns:
        The peak bytes of activations and gradients, without the weights and the workspaces inside operators.
    """
    # Column 1 of a timeline is the live bytes after each allocation, which grow linearly with the samples.
    two, three = (np.array(_timeline(module, loss, count, accumulates))[:, 1] for count in (2, 3))
    if two.shape != three.shape:  # The operations depend on the data, so only the peaks are comparable.
        two = two.max(keepdims=True)
        three = three.max(keepdims=True)
    return int((two + (batch_size - 2) * (three - two).clip(min=0)).max())


@torch.no_grad()
def evaluation_memory(
    module: nn.Module, forward: Callable[[int], object], stages: Sequence[frozenset[str]]
) -> EvaluationMemory:
    """Measure how a forward pass without autograd grows from two to three samples.

    Args:
        module: The deferred module.
        forward: A function that calls the module with a given number of samples.
        stages: The names of the parameters and buffers that each stage uses.
    """
    weights = deferred_tensors(module)
    stage_of = {
        weights[name].deferred_storage: stage
        for stage, names in reversed(list(enumerate(stages)))
        for name in names & weights.keys()
    }
    timelines = []
    for count in (2, 3):
        with _Allocations(stage_of) as allocations:
            forward(count)
        timelines.append(np.array(allocations.timeline))
    two, three = timelines
    # A row is (stage, live bytes, the new tensor's bytes). If the two passes differ in their operations,
    # a third of the larger one stands for one sample.
    growth = three - two if two.shape == three.shape else three // 3
    peaks = [int(growth[three[:, 0] == stage, 1].max(initial=0)) for stage in range(len(stages))]
    return EvaluationMemory(peaks, int(growth[:, 2].max()))


def _timeline(
    module: nn.Module, loss: Callable[[int], Tensor], count: int, accumulates: bool
) -> list[tuple[int, int, int]]:
    """Return the timeline of :class:`_Allocations` for a forward and backward pass of ``count`` samples."""
    trained: list[Any] = [param for param in module.parameters() if param.requires_grad]
    allocations = _Allocations({})
    allocations.add(sum(param.nbytes for param in trained) if accumulates else 0)

    def drop_gradient(parameter: Tensor) -> None:
        """Free a gradient but keep counting it, so that measuring does not need the model's size."""
        allocations.add(0 if accumulates else parameter.nbytes)
        parameter.grad = None

    handles = [param.register_post_accumulate_grad_hook(drop_gradient) for param in trained]
    with allocations, torch.enable_grad():
        torch.autograd.backward(loss(count))
    for handle in handles:
        handle.remove()
    return allocations.timeline
