"""Find a trace that holds for the batch size of a call, and trace the module for that size if none does.

Often the new trace has the same operations as the general one, as for most batches of one sample. The general
trace is then used, so that all micro-batches share a pipeline and its random numbers.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import torch
from torch import Tensor, fx, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Arguments
from hpc_fl.errors import TraceError
from hpc_fl.models.state.preserve import digest
from hpc_fl.parallel.traced.capture import Capture, SizedTrace, capture_like
from hpc_fl.parallel.traced.python_state import changing_state_error
from hpc_fl.parallel.traced.shapes import Checked, traced_shapes_hold
from hpc_fl.parallel.traced.snapshots import differences

_KEPT_SIZES: Final = 64
"""Each party's last batch may have another size."""
_RESIZING: Final = (
    torch.ops.aten.alias.default,
    torch.ops.aten.contiguous.default,
    torch.ops.aten.expand.default,
    torch.ops.aten.repeat.default,
    torch.ops.aten.reshape.default,
    torch.ops.aten.slice.Tensor,
    torch.ops.aten.view.default,
)
"""Operators that change no value if they keep the shape."""


def known_trace(trace: Capture, arguments: Arguments, checked: Checked) -> Capture | None:
    """Return ``trace``, or one that was made of it for other batch sizes, if that holds for ``arguments``."""
    leaves = pytree.tree_leaves(arguments)
    if traced_shapes_hold(trace, leaves, checked):
        return trace
    for sized, is_same in trace.by_size:
        if sized is None:
            if traced_shapes_hold(trace, leaves, "batch sizes above 1"):
                return trace
        elif traced_shapes_hold(sized, leaves, "all batch sizes"):
            is_current = not differences(sized.snapshot, sized.python.snapshot())
            if is_current:
                return trace if is_same else sized
    return None


def trace_for_batch(
    trace: Capture, module: nn.Module, arguments: Arguments, checked: Checked, *, placed: bool = False
) -> Capture:
    """Return a trace that holds for the batch size of ``arguments``. No other rank takes part.

    Args:
        trace: A trace that holds for the module's Python state and for the shapes of the samples.
        module: The module, which is traced again if need be.
        arguments: The arguments of a micro-batch.
        checked: The batch sizes for which ``trace`` must be known to hold.
        placed: Whether the module's tensors are on the devices of their stages.

    Raises:
        TraceError: If ``trace`` does not hold, and the module cannot be traced for this batch size.
    """
    if (known := known_trace(trace, arguments, checked)) is not None:
        return known
    leaves = pytree.tree_leaves(arguments)
    del trace.by_size[:-_KEPT_SIZES]
    try:
        sized = capture_like(trace, module, arguments, any_shape=trace.any_shape, placed=placed)
        if changing := [label for label in sized.python.changed if label not in trace.python.changed]:
            raise changing_state_error(changing)
        if unchecked := sized.untraced - trace.untraced:
            raise TraceError(f"for some batch sizes it uses {min(unchecked)}, which a trace may lose")
    except TraceError:
        if not traced_shapes_hold(trace, leaves, "batch sizes above 1"):
            raise
        # Only a single sample was in doubt, and nothing has shown that the trace is wrong for it.
        trace.by_size.append(SizedTrace(None, is_same=True))
        return trace

    is_same = _same_operations(trace, sized, leaves)
    trace.by_size.append(SizedTrace(sized, is_same))
    return trace if is_same else sized


def _same_operations(first: Capture, second: Capture, values: Sequence[Any]) -> bool:
    """Return whether two traces apply the same operations to these ``values`` of their inputs."""
    numbers: dict[str, int] = {}
    return _Listing(first, values, numbers).lines == _Listing(second, values, numbers).lines


class _Listing:
    """The operations and outputs of a trace, with each symbolic size replaced by its value.

    Args:
        trace: The trace.
        values: The values of its inputs.
        numbers: A number for each operation on given operands, whatever its name. Listings share and fill it.
    """

    def __init__(self, trace: Capture, values: Sequence[Any], numbers: dict[str, int]) -> None:
        self._numbers = numbers
        self._sizes = _symbol_values(trace, values)
        self._labels: dict[fx.Node, Any] = {node: f"input {place}" for place, node in enumerate(trace.inputs)}
        for node, source in trace.tensors.items():
            self._labels[node] = digest(source) if isinstance(source, Tensor) else source
        self.lines: list[Any] = []
        self._add(trace.operations, trace.root)
        self.lines += self._labelled(pytree.tree_leaves(trace.outputs))

    def _labelled(self, arguments: Any) -> Any:
        return fx.node.map_arg(arguments, self._labels.__getitem__)

    def _add(self, nodes: Sequence[fx.Node], root: fx.GraphModule) -> None:
        for node in nodes:
            value = node.meta.get("val")
            if isinstance(value, torch.SymInt | torch.SymFloat | torch.SymBool):
                size = value.node.expr.xreplace(self._sizes)
                self._labels[node] = int(size) if size.is_Integer else str(size)
            elif node.op == "get_attr":
                self._labels[node] = getattr(attrgetter(str(node.target))(root), "code", node)
            elif self._is_identity(node):
                self._labels[node] = self._labelled(node.args[0])
            elif node.target != torch.ops.aten._assert_scalar.default:
                operands = self._block(node, root) or self._labelled((node.args, node.kwargs))
                number = self._numbers.setdefault(f"{node.target} {operands}", len(self._numbers))
                self._labels[node] = f"#{number}"
                self.lines.append(number)

    def _is_identity(self, node: fx.Node) -> bool:
        """Return whether the operation keeps every value. Code may skip it for some batch sizes."""
        return node.target in _RESIZING and self._shape(node) == self._shape(node.all_input_nodes[0])

    def _shape(self, node: fx.Node) -> list[Any]:
        return [
            size.node.expr.xreplace(self._sizes) if isinstance(size, torch.SymInt) else size
            for size in node.meta["val"].shape
        ]

    def _block(self, node: fx.Node, root: fx.GraphModule) -> tuple[Any, ...]:
        """Add the body of a no_grad or autocast block. Return its settings and outputs, or else ()."""
        if not getattr(node.target, "__name__", "").startswith("wrap_with_"):
            return ()
        # The block's arguments are its settings, its body, and an operand for each placeholder of that.
        reference = node.all_input_nodes[0]
        place = node.args.index(reference)
        body = attrgetter(str(reference.target))(root)
        inputs = body.graph.find_nodes(op="placeholder")
        self._labels.update(zip(inputs, self._labelled(node.args[place + 1 :]), strict=True))
        operations = [inner for inner in body.graph.nodes if inner.op != "placeholder"]
        self._add(operations, body)
        return node.args[:place], self._labels[operations[-1]]


def _symbol_values(trace: Capture, values: Sequence[Any]) -> Mapping[Any, Any]:
    """Return the size in ``values`` that each symbolic size of the trace's inputs stands for."""
    import sympy  # type: ignore[import-untyped]  # slow to import, and loaded by the trace

    sizes = {}
    size: Any
    for node, value in zip(trace.inputs, values, strict=True):
        if isinstance(traced := node.meta.get("val"), Tensor):
            for size, actual in zip(traced.shape, value.shape, strict=True):
                if isinstance(size, torch.SymInt) and not size.node.expr.is_number:
                    sizes[size.node.expr] = sympy.Integer(actual)
    return sizes
