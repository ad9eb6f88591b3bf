"""Finds the tensors of a model's tuple that a head computes from the first one, which then holds features."""

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from hpc_fl.core.forward import Output, read_output
from hpc_fl.data.batch import Batch
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.forward import TrialResult
from hpc_fl.models.trials.preserve import preserved_buffers
from hpc_fl.parallel.traced.restoring import restored_attributes
from hpc_fl.training.objectives.probe import attempt


def with_head_outputs(trial: TrialResult, module: nn.Module, batch: Batch) -> TrialResult:
    """Return ``trial`` with its ``head_outputs``. The module is unchanged."""
    heads: list[Tensor] = []

    def read(returned: object) -> Output:
        items = returned if isinstance(returned, tuple | list) else ()
        first, *later = (item for item in items if isinstance(item, Tensor) and item.dim())
        heads[:] = [tensor.detach().to("meta") for tensor in later if _is_head_of(tensor, first)]
        return read_output(returned)

    with torch.enable_grad(), restored_attributes(module), preserved_buffers(module), eager_trial():
        attempt(module, trial.call, batch, read)
    return replace(trial, head_outputs=tuple(heads))


def _is_head_of(tensor: Tensor, features: Tensor) -> bool:
    """Return whether ``tensor`` is computed from ``features``, with a further parameter."""
    graph = _graph(tensor)
    # Only the node of a parameter has no inputs.
    return features.grad_fn in graph and any(not node.next_functions for node in graph - _graph(features))


def _graph(tensor: Tensor) -> set[Node]:
    """Return the nodes of the autograd graph that ends in ``tensor``."""
    nodes: set[Node] = set()
    pending = [tensor.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return nodes
