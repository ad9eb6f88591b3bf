"""One stage at work: micro-batches go forward through it, and their gradients back."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from hpc_fl.multidevice import MultiDeviceTensor
from hpc_fl.multidevice.layers import split_rows
from hpc_fl.parallel.batchnorm import Statistics
from hpc_fl.parallel.cut import Part
from hpc_fl.parallel.operations import Context

Values = Sequence[Any]
"""Tensors, or numbers that follow from the number of samples."""


@dataclass
class _Pass:
    """What is kept of a micro-batch between its tasks: ``taken`` as leaves of the autograd graph, and what
    the stage gave; None where it is to be computed again.
    """

    context: Context
    taken: Values
    given: Values | None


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
        part: Part,
        tensor: Callable[[str], Tensor],
        devices: Sequence[torch.device],
        shared: frozenset[str],
    ) -> None:
        self.part, self.device, self.devices = part.on(devices[0]), devices[0], devices
        self.tensor, self.shared = tensor, shared
        self.placed = False
        """Whether the weights are stored on the stage's devices."""
        self._passes: dict[int, _Pass] = {}
        self._tensors: list[Tensor] = []

    def begin(self, differentiable: frozenset[str]) -> None:
        """Takes the parameters and buffers as they are now, for one step. ``differentiable``: the names of
        the values whose gradients somebody needs.
        """
        self._passes.clear()
        self._needs = [name in differentiable for name in self.part.takes]
        self._tensors = [self._working(which) for which in self.part.tensors]
        self._versions = [tensor._version for tensor in self._tensors]
        self._statistics = Statistics(self._tensors)

    def _working(self, which: str | Tensor) -> Tensor:
        if not isinstance(which, str):
            return which
        home = self.tensor(which)
        if which not in self.shared and home.device == self.device:
            return home
        sharded = isinstance(home, MultiDeviceTensor)
        copy = split_rows(home, self.devices) if sharded else home.detach().to(self.device)
        return copy.requires_grad_(home.requires_grad)

    def end(self) -> Iterator[tuple[str, Tensor]]:
        """Ends a step: writes back the buffers that have changed in copies, and gives the names of parameters
        of which there were copies, with their gradients.
        """
        self._statistics.apply()
        for which, tensor, version in zip(self.part.tensors, self._tensors, self._versions, strict=True):
            if not isinstance(which, str) or (home := self.tensor(which)) is tensor:
                continue
            if tensor.grad is not None:
                yield which, tensor.grad
            elif tensor._version > version and home.data_ptr() != tensor.data_ptr():
                home.copy_(tensor)
        self._tensors = []

    def forward(self, microbatch: int, values: Values, seed: int, *, keep: bool = True) -> Values:
        """What the stage gives for ``values``. ``keep``: whether to keep all that the backward pass needs;
        else it is computed again then.
        """
        taken = [_leaf(value, self.device, needed) for value, needed in zip(values, self._needs, strict=True)]
        context = Context(seed, self._statistics, self.devices, self.placed)
        with torch.set_grad_enabled(keep and torch.is_grad_enabled()):
            given = self.part.run(context, *map(_alias, taken), *self._tensors)
        self._passes[microbatch] = _Pass(context, taken, given if keep else None)
        return [value.detach() if isinstance(value, Tensor) else value for value in given]

    def backward(self, microbatch: int, gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        """The gradients of what the micro-batch took, given those of what the stage gave; those of weights
        are added up in them, or left to :meth:`weights`.
        """
        kept = self._passes[microbatch]
        given = self._again(kept) if kept.given is None else kept.given
        pairs = [
            (value, gradient)
            for value, gradient in zip(given, gradients, strict=True)
            if gradient is not None and isinstance(value, Tensor) and value.requires_grad
        ]
        if pairs:
            ends, slopes = zip(*pairs, strict=True)
            torch.autograd.backward(ends, slopes)
        found = [value.grad if isinstance(value, Tensor) else None for value in kept.taken]
        kept.taken, kept.given = (), ()
        return found

    def _again(self, kept: _Pass) -> Values:
        """The forward pass once more, with the same random numbers; statistics have counted it already."""
        tensors = [
            tensor.clone() if isinstance(which, str) and self._is_buffer(which) else tensor
            for which, tensor in zip(self.part.tensors, self._tensors, strict=True)
        ]
        kept.context = Context(kept.context.seed, None, self.devices, self.placed)
        outputs: Values = self.part.run(kept.context, *map(_alias, kept.taken), *tensors)
        return outputs

    def _is_buffer(self, name: str) -> bool:
        return not isinstance(self.tensor(name), torch.nn.Parameter)

    @torch.no_grad()
    def weights(self, microbatch: int) -> None:
        """Adds what was left of the gradients of weights."""
        deferred = self._passes.pop(microbatch).context.deferred
        while deferred:  # what is done is forgotten at once: it holds the graph that holds it
            deferred.pop(0)()


def _leaf(value: Any, device: torch.device, needed: bool) -> Any:
    """The value on this device, where an autograd graph of its own begins."""
    if not isinstance(value, Tensor):
        return value
    # A copy to the host must block, because no stream orders it before the operations that read it.
    return value.detach().to(device, non_blocking=device.type == "cuda").requires_grad_(needed)


def _alias(value: Any) -> Any:
    """The same memory as no leaf: the stage may begin with an operation in place."""
    return value.view_as(value) if isinstance(value, Tensor) and value.requires_grad else value
