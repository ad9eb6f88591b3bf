"""Return the gradients that Python code computes in a backward pass on the devices where autograd needs them.

Such code may combine tensors of two GPUs, and its result is then on either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge
from torch.nn.modules._functions import BackwardHookFunction

_HOOKED_NODES: Final = (torch._C._functions.AccumulateGrad, BackwardHookFunction._backward_cls)
"""The nodes that run the hooks of parameters and modules. They save no tensor, so they recompute nothing."""


def is_in_custom_forward() -> bool:
    """Return whether the ``forward`` of an ``autograd.Function`` is running, which turns forward mode off."""
    return not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())


def hooked_device() -> torch.device | None:
    """Return the device of the gradient that the running parameter's or module's hook has got, if any."""
    node: Any = torch._C._current_autograd_node()
    is_hooked = isinstance(node, _HOOKED_NODES)
    if not is_hooked:
        return None
    device: torch.device = node._input_metadata[0].device
    return device


def call_tensor_hook(hook: Callable[[Any], Any], gradient: Tensor | None) -> Any:
    """Call a hook of ``Tensor.register_hook``, and return its result on the device of the gradient."""
    replacement = hook(gradient)
    if gradient is None or not isinstance(replacement, Tensor):
        return replacement
    return replacement.to(gradient.device)


@contextmanager
def custom_gradients_on_input_devices(roots: Iterable[Tensor | GradientEdge]) -> Iterator[None]:
    """Make each ``autograd.Function`` below ``roots`` return its gradients on the devices of its inputs."""
    nodes = list(_custom_nodes(roots))
    for node in nodes:
        vars(node)["apply"] = partial(_apply_on_input_devices, node)
    try:
        yield
    finally:
        for node in nodes:
            vars(node).pop("apply", None)


def _custom_nodes(roots: Iterable[Tensor | GradientEdge]) -> Iterator[BackwardCFunction]:
    """Yield the graph's nodes of an ``autograd.Function``, except those that an outer pass has adapted."""
    pending: list[Any] = [root.grad_fn if isinstance(root, Tensor) else root.node for root in roots]
    seen = set[Any]()
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if isinstance(node, BackwardCFunction) and "apply" not in vars(node):
            yield node
        pending += [earlier for earlier, _ in node.next_functions]


def _apply_on_input_devices(node: Any, *output_gradients: Any) -> Any:
    returned = type(node).apply(node, *output_gradients)
    gradients = list(returned) if isinstance(returned, tuple) else [returned]
    # There is a gradient for each argument, and an edge with a node for each argument that needs one.
    needed = [place for place, needs_gradient in enumerate(node.needs_input_grad) if needs_gradient]
    edges = [(earlier, number) for earlier, number in node.next_functions if earlier is not None]
    for place, (earlier, number) in zip(needed, edges, strict=False):
        if place < len(gradients) and isinstance(gradients[place], Tensor):
            gradients[place] = gradients[place].to(earlier._input_metadata[number].device)
    return tuple(gradients)
