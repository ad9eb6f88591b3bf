"""The mean of the parties' models, which an evaluation scores and a checkpoint holds while they differ."""

from typing import Any

import torch
from torch import Tensor, nn
from torch import distributed as dist


class MeanModel:
    """Averages ``tensors`` over all ranks into host memory (collective). The model stays as it is.

    Args:
        tensors: The parameters and buffers that differ, in the same order on every rank.
        share: This rank's weight in the mean. The shares of all ranks add up to 1.

    Attributes:
        is_loaded: Whether the model holds the mean, and this object the party's own values.
    """

    def __init__(self, tensors: list[Tensor], share: float) -> None:
        self.is_loaded = False
        self._on_host = {tensor: _mean(tensor.detach(), share) for tensor in tensors}

    def load(self, mean: bool) -> None:
        """Put the mean into the model, or else the party's own values, bit for bit."""
        if mean == self.is_loaded:
            return
        self.is_loaded = mean
        for tensor, values in self._on_host.items():
            self._on_host[tensor] = tensor.detach().to("cpu", copy=True)
            tensor.data.copy_(values)

    def put_into(self, state_dict: dict[str, Any], module: nn.Module) -> None:
        """Replace the party's own values in a ``state_dict`` of ``module`` by the mean."""
        if self.is_loaded:
            return
        named: dict[str, Tensor] = dict(module.named_parameters(remove_duplicate=False))
        named.update(module.named_buffers(remove_duplicate=False))
        for name, tensor in named.items():
            if name in state_dict and tensor in self._on_host:
                state_dict[name] = self._on_host[tensor]


def _mean(values: Tensor, share: float) -> Tensor:
    """Return the weighted mean on the host. Integers, such as a count of batches, are those of rank 0."""
    if values.is_floating_point() or values.is_complex():
        mean = (values.to(torch.promote_types(values.dtype, torch.float32)) * share).contiguous()
        dist.all_reduce(mean)
    else:
        mean = values.clone(memory_format=torch.contiguous_format)
        dist.broadcast(mean, 0)
    return mean.to("cpu", values.dtype)
