"""Runs a forward pass that differentiates by its inputs, as a force field does, where autograd is off."""

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

GRADIENT_ADVICE: Final = (
    "needs gradients, but scores are computed under torch.no_grad(). Decorate it with @torch.enable_grad(), "
    "and call requires_grad_() on the tensors by which it differentiates."
)


def lacks_gradients(error: BaseException | None) -> bool:
    """Return whether ``error`` is autograd's complaint about a tensor for which it has recorded no graph."""
    text = str(error)
    return isinstance(error, RuntimeError) and ("require grad" in text or "requires_grad=False" in text)


def call_with_autograd(module: nn.Module, forward: Callable[[Any], Any], arguments: Any) -> Any:
    """Return ``forward(arguments)``, computed with autograd but detached from its graph.

    A pass that calls ``backward()`` itself leaves no new ``.grad`` in the module's parameters.
    """
    without_grad = [parameter for parameter in module.parameters() if parameter.grad is None]
    with torch.enable_grad():
        returned = forward(_detached(arguments))
    for parameter in without_grad:
        parameter.grad = None
    return _detached(returned)


def _detached(values: Any) -> Any:
    return pytree.tree_map_only(Tensor, Tensor.detach, values)
