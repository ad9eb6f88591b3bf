"""Follow in-place operations and gradients through the values of a trace."""

import operator
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from torch import Tensor, fx
from torch.utils import _pytree as pytree


def mutated_values(node: fx.Node) -> Iterator[fx.Node]:
    """Yield the values that the operation modifies in place, and the values of which these are views."""
    pending = pytree.tree_leaves(_mutated_arguments(node))
    while pending:
        if isinstance(value := pending.pop(), fx.Node):
            yield value
            if _may_return_its_argument(value):
                pending += value.args[:1]


def _mutated_arguments(node: fx.Node) -> list[Any]:
    schema = getattr(node.target, "_schema", None)
    if schema is None:
        name = _name(node)
        # A trailing underscore marks an in-place method, except in operator.and_ and its like.
        in_place = name == "setitem" or (name.endswith("_") and not hasattr(operator, name))
        return list(node.args[:1]) if in_place or node.kwargs.get("inplace") else []
    pairs = zip(node.args, schema.arguments, strict=False)
    return [
        argument
        for argument, declared in pairs
        if declared.alias_info is not None and declared.alias_info.is_write
    ]


def _may_return_its_argument(node: fx.Node) -> bool:
    """Return whether the result may share memory with the first argument, as a view does."""
    if node.target is operator.getitem:  # one of the results of, for example, chunk
        return True
    if _name(node).endswith("dropout"):  # dropout(x, p, train) returns x itself if train is false or p is 0.
        return node.args[2:3] == (False,) or node.args[1:2] == (0,)
    returns = getattr(getattr(node.target, "_schema", None), "returns", ())
    return any(result.alias_info is not None for result in returns)


def reached_by_gradients(operations: Sequence[fx.Node], trained: Collection[fx.Node]) -> set[fx.Node]:
    """Return the ``trained`` inputs, and the results of ``operations`` whose gradients reach them."""
    reached = set(trained)
    size = 0
    passing = [node for node in operations if _passes_gradients(node)]
    # Repeat until nothing is added: an in-place write can make an earlier value differentiable.
    while size < len(reached):
        size = len(reached)
        for node in passing:
            if not reached.isdisjoint(node.all_input_nodes):
                # Writing to a view makes its base differentiable, as in out[:, :2] = layer(x).
                reached.update(
                    (node, *(value for value in mutated_values(node) if value.op != "placeholder"))
                )
    return reached


def _passes_gradients(node: fx.Node) -> bool:
    name = _name(node)
    value = node.meta.get("val")
    if isinstance(value, Tensor) and not (value.is_floating_point() or value.is_complex()):
        return False
    if name == "wrap_with_set_grad_enabled":
        # The node is a whole block, such as no_grad(). Its first argument is the block's gradient mode.
        return bool(node.args[0])
    return name not in ("detach", "sym_size") and not name.endswith("_like") and not name.startswith("new_")


def _name(node: fx.Node) -> str:
    """Return the name of the node's function or method, without that of an overload."""
    return str(getattr(node.target, "__name__", node.target)).partition(".")[0]
