"""Adapt the graph that ``torch.export`` returns, so that it can be cut and run on other devices."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from threading import get_ident
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.overrides import TorchFunctionMode

from hpc_fl.parallel.traced.aliases import mutated_values


def disable_metadata_checks(root: fx.GraphModule) -> None:
    """Stop casts from asserting the traced dtype and device of their input, which autocast changes."""
    for module in root.modules():
        if isinstance(module, fx.GraphModule):
            for node in module.graph.nodes:
                if str(node.target) == "aten._assert_tensor_metadata.default":
                    node.args = node.args[:1]
                    node.kwargs = {}
            module.recompile()


class ContiguousPairs(TorchFunctionMode):
    """Lets ``view_as_complex`` take a weight's placeholder, whose strides are all 0.

    The traced ``contiguous()`` does nothing to the real weight.
    """

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.view_as_complex and args and args[0].stride(-1) == 0:
            return func(args[0].contiguous())
        return func(*args, **(kwargs or {}))


@contextmanager
def assignments_as_copies(module: nn.Module) -> Iterator[dict[str, Tensor]]:
    """Trace ``self.buffer = value`` as a copy into the buffer; torch.export drops it in a submodule.

    Yields:
        The assigned buffers by name, for :func:`keep_values_before_assignments`.
    """
    paths = {id(layer._buffers): path for path, layer in module.named_modules()}
    thread = get_ident()
    assigned = dict[str, Tensor]()

    def copy(layer: nn.Module, key: str, value: Tensor | None) -> None:
        old = layer._buffers.get(key)
        if get_ident() != thread or id(layer._buffers) not in paths or old is None or value is None:
            return
        if value is not old and value.shape == old.shape:
            name = f"{paths[id(layer._buffers)]}.{key}".lstrip(".")
            assigned.setdefault(name, old).copy_(value.detach())

    with nn.modules.module.register_module_buffer_registration_hook(copy):
        yield assigned


def keep_values_before_assignments(graph: fx.Graph, buffers: Iterable[fx.Node]) -> None:
    """Let operations read a clone of each assigned buffer, since an assignment leaves the old tensor intact.

    Args:
        graph: The trace, which is changed.
        buffers: The placeholders of the assigned buffers.
    """
    for buffer in buffers:
        users = sorted(buffer.users)
        copies = [
            user for user in users if user.target == torch.ops.aten.copy_.default and user.args[0] is buffer
        ]
        if not copies:  # The assignment is inside a block such as no_grad().
            continue
        with graph.inserting_before(users[0]):
            clone = graph.call_function(torch.ops.aten.clone.default, (buffer,))
        clone.meta.update(val=buffer.meta["val"], nn_module_stack=users[0].meta.get("nn_module_stack"))
        for user in set(users) - set(copies):
            user.replace_input_with(buffer, clone)
        # For a buffer of the root module, torch.export adds a second copy at the end, in the last stage.
        for repeated in copies[1:]:
            graph.erase_node(repeated)


def inline_no_grad_blocks(root: fx.GraphModule, weights: Mapping[fx.Node, Tensor]) -> None:
    """Replace each ``torch.no_grad()`` block of several layers by its operations on detached values.

    The trace has one operation for the block, so a frozen backbone would have to fit one device.

    Args:
        root: The traced module, which is changed.
        weights: The parameter or buffer that each placeholder stands for.
    """
    for node in list(root.graph.nodes):
        # The block's first argument is its gradient mode. Several weight matrices mean several layers.
        if getattr(node.target, "__name__", "") == "wrap_with_set_grad_enabled" and not node.args[0]:
            used = (weights.get(operand) for operand in node.all_input_nodes)
            if sum(isinstance(weight, nn.Parameter) and weight.dim() > 1 for weight in used) > 1:
                _inline(root, node, weights)
    root.recompile()


def read_parameters_after_writes(root: fx.GraphModule, parameters: Collection[fx.Node]) -> None:
    """Let operations use a parameter itself after a ``no_grad()`` block has written to it.

    The trace continues with the block's result, whose gradient would be lost at a cut.

    Args:
        root: The traced module, which is changed.
        parameters: The placeholders of the trained parameters.
    """
    for block in root.graph.nodes:
        if getattr(block.target, "__name__", "") != "wrap_with_set_grad_enabled" or block.args[0]:
            continue
        body, *operands = block.args[1:]
        nodes = list(root.get_submodule(body.target).graph.nodes)  # type: ignore[union-attr, arg-type]
        outer = dict(zip((node for node in nodes if node.op == "placeholder"), operands, strict=True))
        for item in block.users:
            result = nodes[-1].args[0][item.args[1]]
            # An in-place operation returns its first argument.
            while isinstance(result, fx.Node) and result.args and result.args[0] in [*mutated_values(result)]:
                result = result.args[0]
            if outer.get(result) in parameters:
                item.replace_all_uses_with(outer[result])
    root.recompile()


def _inline(root: fx.GraphModule, block: fx.Node, weights: Mapping[fx.Node, Tensor]) -> None:
    """Replace the node ``block`` by the operations of its subgraph, and detach their inputs and outputs."""
    # The block's arguments are its gradient mode, its subgraph, and an operand for each placeholder of that.
    body, *operands = block.args[1:]
    assert isinstance(body, fx.Node)
    graph = root.graph
    nodes = list(root.get_submodule(str(body.target)).graph.nodes)  # type: ignore[union-attr, arg-type]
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
        # The subgraph's operations lie between its placeholders and its output node.
        for node in nodes[len(outer) : -1]:
            copies[node] = graph.node_copy(node, partial(copy_of, node))
            if node.op == "get_attr":
                copies[node].target = f"{body.target}.{node.target}"
        # Each user is getitem(block, i), which stands for element i of the output node's argument.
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
