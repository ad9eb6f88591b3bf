"""Trace a split module again after its Python state has changed, and cut the trace where its weights are."""

import zlib
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Arguments
from hpc_fl.errors import ModelError, TraceError
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.traced.buffer_updates import advancing_buffers
from hpc_fl.parallel.traced.capture import TRACING, Capture, capture_like
from hpc_fl.parallel.traced.cut import Layer, barred_places, layers_between
from hpc_fl.parallel.traced.independence import require_independent_samples
from hpc_fl.parallel.traced.python_state import changing_state_error
from hpc_fl.parallel.traced.shapes import sample_shape, traced_shapes_hold
from hpc_fl.parallel.traced.snapshots import comparable, differences
from hpc_fl.parallel.traced.trace_check import require_same_gradients


def outdated(trace: Capture, arguments: Arguments) -> list[str]:
    """Return what has changed since ``trace`` was made, in the module or in the arguments of a micro-batch.

    Raises:
        ModelError: If the arguments have other tensors than those of the example.
    """
    leaves = pytree.tree_leaves(arguments)
    changes = differences(trace.snapshot, trace.python.snapshot())
    if [isinstance(leaf, Tensor) for leaf in leaves] != [constant is None for constant in trace.constants]:
        raise ModelError(
            "the batch has other arguments than the example with which the model was split: pass tensors in "
            "the same places, or split the model again"
        )
    for node, leaf, constant in zip(trace.inputs, leaves, trace.constants, strict=True):
        if constant is not None and comparable(leaf) != constant:
            changes.append(f"the argument {node.name}")
    return changes if traced_shapes_hold(trace, leaves) else [*changes, "the shape of the inputs"]


def require_one_path(trace: Capture, batches: Sequence[Arguments]) -> None:
    """Raise ModelError unless a trace that holds for the first micro-batch holds for the others too."""
    # Keep one micro-batch for each combination of sample shapes.
    by_shapes = {}
    for leaves in map(pytree.tree_leaves, batches):
        pairs = zip(leaves, trace.dims, strict=True)
        by_shapes[tuple(sample_shape(leaf, dim) for leaf, dim in pairs if isinstance(leaf, Tensor))] = leaves
    first, *others = by_shapes
    for shapes in others:
        if not traced_shapes_hold(trace, by_shapes[shapes]):
            raise ModelError(
                f"parallel.stages: the model's code takes another path for samples of shapes {shapes} than "
                f"for those of shapes {first} in the same step. Pad all batches to one length."
            )


def trace_again(
    module: nn.Module,
    first: Capture,
    arguments: Arguments,
    options: PipelineOptions,
    *,
    placed: bool,
    divided: bool,
) -> Capture:
    """Trace ``module`` as it is now. No other rank takes part.

    Args:
        module: The module.
        first: The trace with which the module was split.
        arguments: The arguments of a micro-batch.
        options: The settings of the pipeline.
        placed: Whether the module's tensors are on the devices of their stages, so that it cannot be run.
        divided: Whether batches are divided into micro-batches.

    Raises:
        TraceError: If the new trace would not compute what the module does.
    """
    leaves, spec = pytree.tree_flatten(arguments)
    rows = zip(leaves, first.input_dims, first.lengths, strict=True)
    example = pytree.tree_unflatten([_with_rows(*entry) for entry in rows], spec)
    other_shapes = not traced_shapes_hold(first, leaves)

    with TRACING, torch.enable_grad(), torch.autocast(first.device.type, enabled=False):
        # The first example's batch size gives the most general trace, but may not suit the other inputs.
        trace = None
        with suppress(TraceError):
            trace = capture_like(first, module, example, any_shape=other_shapes, placed=placed)
        trace = trace or capture_like(first, module, arguments, any_shape=other_shapes, placed=placed)

        # The first trace's changes were found to be harmless by running the module.
        if changing := [label for label in trace.python.changed if label not in first.python.changed]:
            raise changing_state_error(changing)
        if (unchecked := trace.untraced - first.untraced) and placed:
            raise TraceError(
                f"it now uses {min(unchecked)}, which a trace may lose",
                "Turn that on before the model is split, so that its gradients can be checked.",
            )
        trace.written.update(first.written)
        if not placed:
            on_device = pytree.tree_map_only(Tensor, lambda tensor: tensor.to(first.device), arguments)
            if unchecked:
                require_same_gradients(trace, module, on_device)
            if divided:
                require_independent_samples(trace, module, [on_device])
                trace.advancing.update(advancing_buffers(trace, module, [on_device], options))
    return trace


def _with_rows(value: Any, dim: int | None, rows: int) -> Any:
    """Return a tensor like ``value`` with that many ``rows`` in its batch dimension, if it has one."""
    if dim is None:
        return value
    shape = [rows if place == dim else size for place, size in enumerate(value.shape)]
    return value.new_zeros(()).expand(shape)


def layers_of_stages(trace: Capture, tensors: Sequence[Collection[str]]) -> list[Layer]:
    """Return one layer for each stage, which begins where ``trace`` first needs a tensor of that stage.

    Args:
        trace: The new trace.
        tensors: The names of the parameters and buffers that each stage used in the first trace.
    """
    # The first stage that used each tensor, and for each operation the latest stage among its tensors.
    first_stage = {name: stage for stage, names in reversed(list(enumerate(tensors))) for name in names}
    needs = [
        max((first_stage.get(name, 0) for name in trace.weights_of(node)), default=0)
        for node in trace.operations
    ]

    barred = barred_places(trace)
    ends = [0]
    for stage in range(1, len(tensors)):
        place = next((at for at, needed in enumerate(needs) if needed >= stage), len(needs))
        # No cut may separate a value from a later in-place change of it.
        while barred[place]:
            place -= 1
        ends.append(place)
    return layers_between(trace, [*ends, len(needs)])


def checksum(trace: Capture) -> int:
    """Return a number that ranks have in common if they traced the same operations on the same numbers."""
    described = [
        (node.name, [arg for arg in pytree.tree_leaves(node.args) if isinstance(arg, int | float)])
        for node in trace.operations
    ]
    return zlib.crc32(repr(described).encode())
