"""Finds a model's further heads: those that follow its first tensor, and those that its loss leaves out."""

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from hpc_fl.core.forward import Output, read_output, tensors_in
from hpc_fl.data.batch import Batch
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.probe import attempt, attempt_with_graph
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state import undo


def with_head_outputs(trial: TrialResult, module: nn.Module, batch: Batch) -> TrialResult:
    """Return ``trial`` with its ``head_outputs``. The module is unchanged."""
    heads: list[Tensor] = []

    def read(returned: object) -> Output:
        items = returned if isinstance(returned, tuple | list) else ()
        first, *later = (item for item in items if isinstance(item, Tensor) and item.dim())
        heads[:] = [tensor.detach().to("meta") for tensor in later if _is_head_of(tensor, first)]
        return read_output(returned)

    with torch.enable_grad(), undo.trial(module, weights=False), eager_trial():
        attempt(module, trial.call, batch, read)
    return replace(trial, head_outputs=tuple(heads))


def unreached_heads(trial: TrialResult, module: nn.Module, batch: Batch, *, own_loss: bool) -> list[str]:
    """Return the parameters behind some returned tensor, but not behind the logits or the ``own_loss``.

    A layer that these samples do not pass, such as an expert, proves nothing and is not listed.
    """
    unreached: set[int] = set()

    def read(returned: object) -> Output:
        output = read_output(returned)
        if (trained := output.loss if own_loss else output.logits) is not None:
            unreached.update(parameters_behind(*tensors_in(returned)) - parameters_behind(trained))
        return output

    with undo.trial(module, weights=False):
        attempt_with_graph(module.train(), trial.call, batch, read)
    return [name for name, parameter in module.named_parameters() if id(parameter) in unreached]


def parameters_behind(*tensors: Tensor) -> frozenset[int]:
    """Return the ids of the leaves that a backward pass from ``tensors`` would give gradients."""
    return frozenset(id(node.variable) for node in _graph(*tensors) if hasattr(node, "variable"))


def _is_head_of(tensor: Tensor, features: Tensor) -> bool:
    """Return whether ``tensor`` is computed from ``features``, with a further parameter."""
    graph = _graph(tensor)
    # Only the node of a parameter has no inputs.
    return features.grad_fn in graph and any(not node.next_functions for node in graph - _graph(features))


def _graph(*tensors: Tensor) -> set[Node]:
    """Return the nodes of the autograd graph that ends in ``tensors``."""
    nodes: set[Node] = set()
    pending = [tensor.grad_fn for tensor in tensors]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return nodes
