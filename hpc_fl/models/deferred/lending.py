"""Give deferred weights real memory while a layer uses them, so that its own kernels can read them.

An operator of torch loads its operands. A kernel of Triton or a C++ extension takes their addresses instead.
A weight is therefore loaded when ``forward`` takes it from its layer, and freed when that call returns.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final, Self

import torch
from torch import Tensor, nn

from hpc_fl.models.deferred.storage import DeferredStorage
from hpc_fl.models.deferred.tensor import DeferredTensor, begin_loan, end_loan

_HANDLES: Final = "_hpc_fl_lending_hooks"
_REGISTRIES: Final = ("_parameters", "_buffers")


def start_lending(module: nn.Module, layer_bytes: int) -> None:
    """Lend memory to the module's deferred weights in each call, until :func:`stop_lending`.

    Args:
        module: The deferred module.
        layer_bytes: The size of its largest layer that is never divided.
    """
    # A kernel may take the weights of two layers, as of a norm and the head after it.
    lender = _Lender(2 * layer_bytes)
    for layer in module.modules():
        # These hand their weights only to torch, and cuDNN would move weights that have addresses.
        if isinstance(layer, nn.RNNBase | torch.jit.ScriptModule):
            continue
        attributes = vars(layer)
        for name in _REGISTRIES:
            attributes[name] = _LendingRegistry(attributes[name], lender)
            for tensor in attributes[name].values():
                if isinstance(tensor, DeferredTensor):
                    tensor.deferred_storage.lend = lender.lend
        attributes[_HANDLES] = (
            layer.register_forward_pre_hook(lender.enter, prepend=True),
            layer.register_forward_hook(lender.leave, always_call=True),
        )


def stop_lending(module: nn.Module) -> None:
    """Remove what :func:`start_lending` has added to the module, if anything."""
    for layer in module.modules():
        attributes = vars(layer)
        for handle in attributes.pop(_HANDLES, ()):
            handle.remove()
        for name in _REGISTRIES:
            if isinstance(registry := attributes.get(name), _LendingRegistry):
                registry.lender.end_loans()
                attributes[name] = dict(registry.items())


class _Lender:
    """Holds the loans of the running calls, which together stay within ``limit`` bytes.

    The limit is for a ``forward`` that takes the weights of many layers itself. Its oldest loans end first.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._calls: list[nn.Module] = []
        self._loans = deque[tuple[int, DeferredStorage]]()  # each after the depth of the call that took it

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def enter(self, layer: nn.Module, _inputs: Any) -> None:
        self._calls.append(layer)

    def leave(self, layer: nn.Module, _inputs: Any, _outputs: Any) -> None:
        if self._calls and self._calls[-1] is layer:  # Otherwise an earlier pre-hook has raised.
            self._calls.pop()
            self.end_loans(len(self._calls) + 1 if self._calls else 0)

    def lend(self, tensor: DeferredTensor) -> None:
        """Give a tensor memory, if the module's forward or backward pass is running."""
        if not self._calls and torch._C._current_graph_task_id() == -1:
            return
        storage = tensor.deferred_storage
        if storage.loan is None:
            room = self._limit - storage.nbytes
            while self._loans and sum(lent.nbytes for _, lent in self._loans) > room:
                end_loan(self._loans.popleft()[1])
            self._loans.append((len(self._calls), storage))
        begin_loan(tensor)

    def end_loans(self, depth: int = 0) -> None:
        """End the loans of the calls from ``depth`` on. Those of a backward pass have depth 0."""
        while self._loans and self._loans[-1][0] >= depth:
            end_loan(self._loans.pop()[1])


class _LendingRegistry(dict[str, Tensor | None]):
    """A layer's parameters or buffers, from which ``layer.weight`` returns a tensor with memory."""

    def __init__(self, tensors: dict[str, Tensor | None], lender: _Lender) -> None:
        super().__init__(tensors)
        self.lender = lender

    def __getitem__(self, name: str) -> Tensor | None:
        tensor = super().__getitem__(name)
        if isinstance(tensor, DeferredTensor):
            self.lender.lend(tensor)
        return tensor
