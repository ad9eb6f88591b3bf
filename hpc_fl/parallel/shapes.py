"""Check that a traced forward pass holds for inputs of other lengths than those of its example.

A trace follows one path through the Python code. ``torch.export`` records the conditions on the sizes under
which that path is taken, and nothing else checks them once the graph has been cut into stages.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hpc_fl.parallel.capture import Capture


def sample_shape(batch: Tensor, dim: int) -> tuple[int, ...]:
    """Return the shape of ``batch`` without its batch dimension."""
    return *batch.shape[:dim], *batch.shape[dim + 1 :]


def traced_shapes_hold(trace: Capture, values: Sequence[Any]) -> bool:
    """Return whether the trace is valid for these ``values`` of its inputs.

    The batch dimension is not checked: micro-batches of any size take the path of the example.
    """
    sizes: dict[Any, int] = {}
    environment = None
    valid = True
    for node, value, dim in zip(trace.inputs, values, trace.dims, strict=True):
        traced = node.meta.get("val")
        if not isinstance(value, Tensor) or not isinstance(traced, Tensor):
            continue
        valid &= traced.dim() == value.dim()
        size: Any
        for size, actual in zip(sample_shape(traced, dim), sample_shape(value, dim), strict=False):
            if isinstance(size, torch.SymInt) and not size.node.expr.is_number:
                environment = size.node.shape_env
                # A symbol must have the same size wherever it occurs.
                valid &= sizes.setdefault(size.node.expr, actual) == actual
            else:
                valid &= int(size) == actual
    return valid and (environment is None or _guards_hold(environment, sizes))


def _guards_hold(environment: Any, sizes: dict[Any, int]) -> bool:
    """Return whether no recorded condition is false for these sizes. Those on the batch size stay open."""
    import sympy  # type: ignore[import-untyped]  # slow to import, and loaded by the trace

    known = {symbol: sympy.Integer(size) for symbol, size in sizes.items()}
    return all(
        environment.replace(guard.expr).xreplace(known) is not sympy.false for guard in environment.guards
    )
