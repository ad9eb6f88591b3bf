"""Adapt the graph that ``torch.export`` returns, so that it can be cut and run on other devices."""

from collections.abc import Mapping
from functools import partial

import torch
from torch import Tensor, fx, nn


def disable_metadata_checks(root: fx.GraphModule) -> None:
    """Stop casts from asserting the traced dtype and device of their input, which autocast changes."""
    for module in root.modules():
        if isinstance(module, fx.GraphModule):
            for node in module.graph.nodes:
                if str(node.target) == "aten._assert_tensor_metadata.default":
                    node.args, node.kwargs = node.args[:1], {}
            module.recompile()


def inline_no_grad_blocks(root: fx.GraphModule, weights: Mapping[fx.Node, Tensor]) -> None:
    """Replace each ``torch.no_grad()`` block of several layers by its operations on detached values.

    The trace has one operation for the block, so a frozen backbone would have to fit one device.

    Args:
        root: The traced module, which is changed.
        weights: The parameter or buffer that each placeholder stands for.
    """
    for node in list(root.graph.nodes):
        if getattr(node.target, "__name__", "") == "wrap_with_set_grad_enabled" and not node.args[0]:
            used = (weights.get(operand) for operand in node.all_input_nodes)
            if sum(isinstance(one, nn.Parameter) and one.dim() > 1 for one in used) > 1:
                _inline(root, node, weights)
    root.recompile()


def _inline(root: fx.GraphModule, block: fx.Node, weights: Mapping[fx.Node, Tensor]) -> None:
    body, *operands = block.args[1:]
    assert isinstance(body, fx.Node)
    graph, nodes = root.graph, list(root.get_submodule(str(body.target)).graph.nodes)  # type: ignore[union-attr, arg-type]
    outer = dict(zip((node for node in nodes if node.op == "placeholder"), operands, strict=True))
    copies: dict[fx.Node, fx.Node] = {}

    def copy_of(user: fx.Node, node: fx.Node) -> fx.Node:
        if node not in copies:  # An operand is detached at its first use, so that it stays in that layer.
            operand = outer[node]
            assert isinstance(operand, fx.Node)
            frozen = operand in weights and not weights[operand].requires_grad
            copies[node] = operand if frozen else _detached(operand, user)
        return copies[node]

    with graph.inserting_before(block):
        for node in nodes[len(outer) : -1]:
            copies[node] = graph.node_copy(node, partial(copy_of, node))
            if node.op == "get_attr":
                copies[node].target = f"{body.target}.{node.target}"
        for item in list(block.users):
            result = nodes[-1].args[0][item.args[1]]
            item.replace_all_uses_with(_detached(copy_of(result, result), result))
    for node in (*block.users, block, body):
        graph.erase_node(node)


def _detached(value: fx.Node, within: fx.Node) -> fx.Node:
    """Add an operation that detaches ``value`` if it is a tensor, in the submodule of ``within``."""
    if not isinstance(value.meta.get("val"), Tensor):
        return value
    node = value.graph.call_function(torch.ops.aten.detach.default, (value,))
    node.meta.update(val=value.meta["val"], nn_module_stack=within.meta.get("nn_module_stack"))
    return node
