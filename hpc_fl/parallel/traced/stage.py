"""Run the forward and backward passes of micro-batches through one pipeline stage."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.core.multidevice.layers import split_rows
from hpc_fl.core.slots import LARGE_BUFFER
from hpc_fl.parallel.traced.batchnorm import DeferredBatchNormStatistics
from hpc_fl.parallel.traced.cut import StageGraph
from hpc_fl.parallel.traced.operations import PassContext

Values = Sequence[Any]
"""Tensors, or integers that depend on the batch size."""


@dataclass
class _Pass:
    """A micro-batch's saved state: its inputs as autograd leaves, and its outputs (None if recomputed).

    A pass that will be recomputed also has ``buffers``: their values before it, by place among the tensors.
    """

    context: PassContext
    inputs: Values
    outputs: Values | None
    buffers: dict[int, Tensor]


class Stage:
    """A pipeline stage: a part of the model on its devices.

    Args:
        part: The operations of the stage.
        tensor: Returns the module's parameter or buffer of a given name.
        devices: The devices that share each layer; activations are on the first.
        shared: The names of the parameters that other stages use too. For these, and for tensors on another
            device, the stage works with its own copy during a step; see :meth:`end`.
    """

    def __init__(
        self,
        part: StageGraph,
        tensor: Callable[[str], Tensor],
        devices: Sequence[torch.device],
        shared: frozenset[str],
    ) -> None:
        self.part = part.on(devices[0])
        self.device = devices[0]
        self.devices = devices
        self.tensor = tensor
        self.shared = shared
        self.placed = False
        """Whether the weights are stored on the stage's devices."""
        self._passes: dict[int, _Pass] = {}
        self._tensors: list[Tensor] = []
        self._constant: set[int] = set()

    def begin(self, differentiable: frozenset[str]) -> None:
        """Start a step with the current weights; ``differentiable`` names the values that need gradients."""
        self._passes.clear()
        self._needs_grad = [name in differentiable for name in self.part.takes]
        self._tensors = [self._working_tensor(source) for source in self.part.tensors]
        self._versions = [tensor._version for tensor in self._tensors]
        self._statistics = DeferredBatchNormStatistics(self._tensors)

    def _working_tensor(self, name_or_tensor: str | Tensor) -> Tensor:
        """Return the tensor to compute with: the module's own, or a copy if it is shared or elsewhere."""
        if not isinstance(name_or_tensor, str):
            return name_or_tensor
        original = self.tensor(name_or_tensor)
        if name_or_tensor not in self.shared and original.device == self.device:
            return original
        sharded = isinstance(original, MultiDeviceTensor)
        copy = split_rows(original, self.devices) if sharded else original.detach().to(self.device)
        return copy.requires_grad_(original.requires_grad)

    def end(self) -> Iterator[tuple[str, Tensor]]:
        """Finish a step: write back changed buffers, and yield each parameter copy's name and gradient."""
        self._statistics.apply()
        for name, tensor, version in zip(self.part.tensors, self._tensors, self._versions, strict=True):
            if not isinstance(name, str) or (original := self.tensor(name)) is tensor:
                continue
            if tensor.grad is not None:
                yield name, tensor.grad
            # The step has changed this copy of a buffer in place.
            elif tensor._version > version and original.data_ptr() != tensor.data_ptr():
                original.copy_(tensor)
        self._tensors = []

    def forward(self, microbatch: int, values: Values, seed: int, *, keep: bool = True) -> Values:
        """Run one micro-batch forward, and return the detached outputs.

        If ``keep`` is false, only the inputs are saved, and the backward pass recomputes the activations.
        """
        inputs = [
            _leaf(value, self.device, needed) for value, needed in zip(values, self._needs_grad, strict=True)
        ]
        context = PassContext(seed, self._statistics, self.devices, self.placed)
        buffers = {} if keep else self._copy_buffers()
        with torch.set_grad_enabled(keep and torch.is_grad_enabled()):
            outputs = self.part.run(context, *map(_alias, inputs), *self._tensors)

        for place in list(buffers):
            tensor = self._tensors[place]
            # A large buffer that the pass has not changed is not copied again. A small one always is,
            # because batch_norm changes its statistics without raising their version.
            if tensor.nbytes >= LARGE_BUFFER and tensor._version == self._versions[place]:
                self._constant.add(place)
                del buffers[place]

        self._passes[microbatch] = _Pass(context, inputs, outputs if keep else None, buffers)
        return [value.detach() if isinstance(value, Tensor) else value for value in outputs]

    def backward(self, microbatch: int, gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Backpropagate the output ``gradients`` of one micro-batch, and return the gradients of its inputs.

        Weight gradients are accumulated now, or postponed until :meth:`weights`.
        """
        saved = self._passes[microbatch]
        outputs = self._recompute(saved) if saved.outputs is None else saved.outputs
        pairs = [
            (value, gradient)
            for value, gradient in zip(outputs, gradients, strict=True)
            if gradient is not None and isinstance(value, Tensor) and value.requires_grad
        ]
        if pairs:
            tensors_out, grad_outputs = zip(*pairs, strict=True)
            torch.autograd.backward(tensors_out, grad_outputs)

        input_gradients = [value.grad if isinstance(value, Tensor) else None for value in saved.inputs]
        saved.inputs = ()
        saved.outputs = ()
        saved.buffers = {}
        return input_gradients

    def _recompute(self, saved: _Pass) -> Values:
        """Repeat the forward pass with the random numbers and buffers that it had, and update no buffer."""
        tensors = [saved.buffers.get(place, tensor) for place, tensor in enumerate(self._tensors)]
        forward_context = saved.context
        saved.context = PassContext(saved.context.seed, None, self.devices, self.placed)
        saved.context.skipped = forward_context.skipped
        recomputed: Values = self.part.run(saved.context, *map(_alias, saved.inputs), *tensors)
        return recomputed

    def _copy_buffers(self) -> dict[int, Tensor]:
        """Copy the buffers that a pass may change, as spectral normalisation does, by their places."""
        return {
            place: self._tensors[place].clone()
            for place, name in enumerate(self.part.tensors)
            if place not in self._constant and isinstance(name, str)
            if not isinstance(self.tensor(name), torch.nn.Parameter)
        }

    @torch.no_grad()
    def weights(self, microbatch: int) -> None:
        """Compute the micro-batch's postponed weight gradients, and free its saved state."""
        deferred = self._passes.pop(microbatch).context.deferred
        while deferred:  # pop each closure: it forms a reference cycle with the autograd graph
            deferred.pop(0)()


def _leaf(value: Any, device: torch.device, needed: bool) -> Any:
    """Move a tensor to ``device`` as the leaf of a new autograd graph; return other values unchanged."""
    if not isinstance(value, Tensor):
        return value
    # A copy to the host must block, because no stream orders it before the operations that read it.
    return value.detach().to(device, non_blocking=device.type == "cuda").requires_grad_(needed)


def _alias(value: Any) -> Any:
    """Return a non-leaf view of a tensor, because the stage may start with an in-place operation."""
    return value.view_as(value) if isinstance(value, Tensor) and value.requires_grad else value
