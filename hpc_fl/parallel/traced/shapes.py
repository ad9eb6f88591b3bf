"""Check that a traced forward pass holds for inputs of other sizes than those of its example.

A trace follows one path through the Python code. ``torch.export`` records the conditions on the sizes under
which that path is taken, and nothing else checks them once the graph has been cut into stages. A size that
the code has turned into a number, as ``len(labels)`` does, is a constant of the trace.
"""

from collections.abc import Sequence
from typing import Any, Final, Literal

import torch
from torch import Tensor

from hpc_fl.parallel.traced.capture import Capture

Checked = Literal["no batch size", "batch sizes above 1", "all batch sizes"]
"""The batch sizes that are checked besides the shapes of the samples."""

_KEPT_VERDICTS: Final = 4096


def sample_shape(batch: Tensor, dim: int) -> tuple[int, ...]:
    """Return the shape of ``batch`` without its batch dimension."""
    return *batch.shape[:dim], *batch.shape[dim + 1 :]


def traced_shapes_hold(trace: Capture, values: Sequence[Any], checked: Checked = "no batch size") -> bool:
    """Return whether the trace is valid for these ``values`` of its inputs.

    torch.export assumes that a symbolic size exceeds 1, and records no condition for that. So with "all batch
    sizes", a trace holds for a single sample only if it was made for one.
    """
    key = checked, *(value.shape if isinstance(value, Tensor) else None for value in values)
    if key not in trace.verdicts:
        if len(trace.verdicts) == _KEPT_VERDICTS:
            trace.verdicts.clear()
        trace.verdicts[key] = _shapes_hold(trace, values, checked)
    return trace.verdicts[key]


def _shapes_hold(trace: Capture, values: Sequence[Any], checked: Checked) -> bool:
    import sympy  # type: ignore[import-untyped]  # slow to import, and loaded by the trace

    sizes: dict[Any, Any] = {}
    environment = None
    for node, value, batch_dim in zip(trace.inputs, values, trace.dims, strict=True):
        traced = node.meta.get("val")
        if not isinstance(value, Tensor) or not isinstance(traced, Tensor):
            continue
        if traced.dim() != value.dim():
            return False
        size: Any
        for dim, (size, actual) in enumerate(zip(traced.shape, value.shape, strict=True)):
            is_symbolic = isinstance(size, torch.SymInt) and not size.node.expr.is_number
            if dim == batch_dim and checked == "no batch size":
                continue
            if dim == batch_dim and is_symbolic and actual == 1:
                if checked == "all batch sizes":
                    return False
            elif is_symbolic:
                environment = size.node.shape_env
                # A symbol must have the same size wherever it occurs.
                if sizes.setdefault(size.node.expr, sympy.Integer(actual)) != actual:
                    return False
            elif int(size) != actual:
                return False
    if environment is None:
        return True

    # A size may be a function of others, such as 4 * s. A condition on an unchecked size stays open.
    symbols = {size: actual for size, actual in sizes.items() if size.is_symbol}
    conditions = [sympy.Eq(size.xreplace(symbols), actual) for size, actual in sizes.items()]
    conditions += [environment.replace(guard.expr).xreplace(sizes) for guard in environment.guards]
    return all(condition is not sympy.false for condition in conditions)
