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
    training = module.training
    parameters = dict(module.named_parameters())
    # Unfreeze everything for this pass, so that a frozen output layer also appears in the autograd graph.
    frozen = [p for p in parameters.values() if p.is_floating_point() and not p.requires_grad]
    with torch.enable_grad():
        for p in frozen:
            p.requires_grad_()
        logits, loss = read_output(call(module.eval(), x, targets))
    outputs = loss if logits is None else logits
    assert outputs is not None
    for p in frozen:
        p.requires_grad = False
    module.train(training)
    layers = (layer for layer in module.modules() if isinstance(layer, _NO_MATRICES))
    excluded = _last_factors(outputs) | {id(p) for layer in layers for p in layer.parameters(recurse=False)}
    return frozenset(
        name
        for name, p in parameters.items()
        if p.requires_grad and p.dim() == 2 and min(p.shape) > 1
        if "weight" in name.rpartition(".")[2] and id(p) not in excluded
    )


def _last_factors(outputs: Tensor) -> set[int]:
    """Return the ids of the parameters in the last matrix product on each path to ``outputs``."""
    found = set[int]()
    seen = set[object]()
    pending = [outputs.grad_fn]
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        parents = [one for one, _ in node.next_functions]
        product = any(kind in node.name() for kind in _PRODUCTS)
        factors = {id(leaf) for one in parents if (leaf := _leaf(one)) is not None} if product else set()
        found |= factors
        pending += [] if factors else parents
    return found


def _leaf(node: Node | None) -> Tensor | None:
    """Return the leaf tensor that reaches ``node`` through unary operations alone, such as a transpose."""
    while node is not None and len(node.next_functions) == 1:
        node = node.next_functions[0][0]
    return getattr(node, "variable", None)
