"""Find the weight matrices of a module's hidden layers, for optimisers such as Muon."""

from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from hpc_fl.core.forward import PLAIN_CALL, ModelCall, read_output

_NO_MATRICES: Final = (nn.Embedding, nn.EmbeddingBag, nn.LayerNorm)
"""Layers whose weights are looked up or multiplied elementwise."""

_PRODUCTS: Final = ("mmBackward", "MmBackward", "LinearBackward")
"""Substrings of the names of autograd's matrix-product nodes, such as AddmmBackward0."""


def hidden_matrices(
    module: nn.Module, x: Any, targets: Tensor | None = None, call: ModelCall = PLAIN_CALL
) -> frozenset[str]:
    """Return the names of the hidden weight matrices, which ``torch.optim.Muon`` is designed to update.

    These are the trainable two-dimensional parameters with more than one row and column and with "weight" in
    their own name (``weight``, ``in_proj_weight``, ``weight_hh_l0``). Embeddings, weights tied to them, and
    the output layer (the last matrix before the outputs, in each head) are excluded.

    Args:
        module: The module to inspect.
        x: The inputs of a batch, which are passed through the module once in evaluation mode.
        targets: The targets of the batch, for a module that takes them.
        call: How the module takes the batch.
    """
    was_training = module.training
    parameters = dict(module.named_parameters())

    # Unfreeze everything for this pass, so that a frozen output layer also appears in the autograd graph.
    frozen = [param for param in parameters.values() if param.is_floating_point() and not param.requires_grad]
    try:
        with torch.enable_grad():
            for param in frozen:
                param.requires_grad_()
            logits, loss = read_output(call(module.eval(), x, targets))
    finally:
        for param in frozen:
            param.requires_grad = False
        module.train(was_training)
    outputs = loss if logits is None else logits
    assert outputs is not None

    layers = (layer for layer in module.modules() if isinstance(layer, _NO_MATRICES))
    excluded = _last_factors(outputs)
    excluded |= {id(param) for layer in layers for param in layer.parameters(recurse=False)}
    return frozenset(
        name
        for name, param in parameters.items()
        if param.requires_grad and param.dim() == 2 and min(param.shape) > 1
        if "weight" in name.rpartition(".")[2] and id(param) not in excluded
    )


def _last_factors(outputs: Tensor) -> set[int]:
    """Return the ids of the parameters in the last matrix product on each path to ``outputs``."""
    factor_ids = set[int]()
    seen = set[object]()
    pending = [outputs.grad_fn]
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        parents = [parent for parent, _ in node.next_functions]
        factors = set[int]()
        if any(kind in node.name() for kind in _PRODUCTS):
            factors = {id(leaf) for parent in parents if (leaf := _leaf(parent)) is not None}
        factor_ids |= factors
        if not factors:
            pending += parents
    return factor_ids


def _leaf(node: Node | None) -> Tensor | None:
    """Return the leaf tensor that reaches ``node`` through unary operations alone, such as a transpose."""
    while node is not None and len(node.next_functions) == 1:
        node = node.next_functions[0][0]
    return getattr(node, "variable", None)
