"""Run an unmodified module whose parameters are spread over the ranks of a party.

Every rank runs the module's own code on the same inputs, so evaluation mode and data-dependent control flow
need no second trace. The rank that owns a large layer computes it and broadcasts the output. Parameters of
any other operation are broadcast for that operation alone, so no rank ever holds more than one extra layer.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils import _pytree as pytree

from hpc_fl.comm.staging import uses_nccl
from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice.forward import DeviceDispatcher, name_of, tensors_in
from hpc_fl.core.slots import named_tensors
from hpc_fl.parallel.traced.messages import receive_value, send_value
from hpc_fl.parallel.traced.ownership import TensorOwnership

_LAYERS: Final = frozenset({
    functional.linear, functional.embedding, functional.embedding_bag, functional.conv1d, functional.conv2d,
    functional.conv3d, torch.addmm, torch.matmul, Tensor.matmul,
})  # fmt: skip
"""Functions that return one new tensor, which the owner of their weights can compute for all ranks."""
_LOCATION: Final = frozenset({"device", "is_cpu", "is_cuda", "is_meta"})


class RankDispatcher(DeviceDispatcher):
    """A callable that runs ``module`` without gradients; every rank of the party must call it alike.

    Args:
        module: The module, in which the weights that only other ranks use are meta tensors.
        party: The ranks that share the module.
        ownership: The rank that stores each weight.
    """

    def __init__(self, module: nn.Module, party: Transport, ownership: TensorOwnership) -> None:
        super().__init__(module)
        self._party = party
        tensors = named_tensors(module)
        self._owners = {id(tensors[name]): ownership.owners[name] for name in ownership.exclusive}

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        with torch.no_grad():
            return super().__call__(*arguments, **keywords)

    def _read_metadata(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        # Another rank's weight is a meta tensor here. It must appear to be on the device that computes.
        if name_of(func) in _LOCATION and args and id(args[0]) in self._owners and args[0].is_meta:
            return func(torch.empty(0, dtype=torch.float32, device=self._current))
        return func(*args, **kwargs)

    def _compute(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        operands = tensors_in((args, kwargs))
        weights = [tensor for tensor in operands if id(tensor) in self._owners]
        if not weights:
            return super()._compute(func, args, kwargs)

        # If one rank owns all the weights and they are larger than the other operands, that rank computes
        # and sends the output. Otherwise the weights are sent, and every rank computes.
        owner, *others = {self._owners[id(weight)] for weight in weights}
        mostly_weights = 2 * sum(t.numel() for t in weights) > sum(t.numel() for t in operands)
        if func in _LAYERS and mostly_weights and not others and "out" not in kwargs:
            output = super()._compute(func, args, kwargs) if owner == self._party.rank else None
            return self._broadcast(output, owner)
        return super()._compute(func, *pytree.tree_map_only(Tensor, self._fetch, (args, kwargs)))

    def _fetch(self, tensor: Tensor) -> Tensor:
        if id(tensor) not in self._owners:
            return tensor
        # An operation may return its operand, which must not then count as a parameter on the owner alone.
        return self._broadcast(tensor.detach(), self._owners[id(tensor)])

    def _broadcast(self, tensor: Tensor | None, owner: int) -> Tensor:
        transfer = partial(self._party.broadcast, root=owner)
        if owner == self._party.rank:
            assert tensor is not None
            send_value(tensor, transfer, on_gpu=uses_nccl(self._party))
            return tensor
        received: Tensor = receive_value(transfer, self._current, on_gpu=uses_nccl(self._party))
        return received
