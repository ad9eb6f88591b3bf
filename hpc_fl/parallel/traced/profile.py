"""Measure the time and memory of each layer of a model on one micro-batch."""

import time
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

import torch
from torch import Tensor, nn

from hpc_fl.core.forward import Arguments
from hpc_fl.core.multidevice import parts_of as shards_of
from hpc_fl.core.multidevice.layers import split_rows
from hpc_fl.core.slots import named_tensors, named_weights
from hpc_fl.models.deferred import make_room, materialize
from hpc_fl.parallel.traced.batch_sizes import known_trace
from hpc_fl.parallel.traced.capture import Capture
from hpc_fl.parallel.traced.cut import Layer, StageGraph, compile_stages
from hpc_fl.parallel.traced.failures import as_trace_error
from hpc_fl.parallel.traced.randomness import seeded
from hpc_fl.parallel.traced.retrace import layers_of_stages
from hpc_fl.parallel.traced.stage import Stage
from hpc_fl.parallel.traced.tensor_parallel import shardable, sharded

_REPEATS: Final = 5


@dataclass(frozen=True)
class Cost:
    """The cost of one layer for one micro-batch.

    Attributes:
        layer: The layer.
        forward: The seconds of the forward pass.
        backward: The seconds of the backward pass.
        parameters: The number of parameters, trainable or frozen, that no earlier layer uses.
        weights: The bytes of the parameters and buffers that no earlier layer uses.
        kept: The bytes of the activations saved for the backward pass.
        given: The bytes of the outputs that later layers use.
        tensors: The names of all parameters and buffers that the layer uses.
        kept_by_shard: The part of ``kept`` on each device, if the layer was measured on several.
    """

    layer: Layer
    forward: float
    backward: float
    parameters: int
    weights: int
    kept: int
    given: int
    tensors: frozenset[str] = frozenset()
    kept_by_shard: tuple[int, ...] = ()

    def times(self, factor: float) -> "Cost":
        """Return the expected cost for ``factor`` times as many samples."""
        kept, given, *by_shard = (
            round(nbytes * factor) for nbytes in (self.kept, self.given, *self.kept_by_shard)
        )
        timed = replace(self, forward=self.forward * factor, backward=self.backward * factor)
        return replace(timed, kept=kept, given=given, kept_by_shard=tuple(by_shard))


def measure_layers(
    capture: Capture, layers: Sequence[Layer], module: nn.Module, example: Arguments, *devices: torch.device
) -> list[Cost]:
    """Measure each layer for ``example`` on one device, or sharded over several; the module is unchanged.

    Only one layer's weights are loaded at a time. Layers of the same structure get the median of their times,
    so that timing noise does not split a stack of equal blocks unevenly.

    Raises:
        TraceError: If a layer cannot be replayed, other than for lack of memory.
    """
    # The check of the gradients has traced the module for the example's batch size, if that was needed.
    trace = known_trace(capture, example, "batch sizes above 1") or capture
    with as_trace_error():
        if trace is capture:
            return _measure_layers(capture, layers, module, example, devices)
        operations = [capture.operations[layer.begin : layer.end] for layer in layers]
        tensors = [{name for node in nodes for name in capture.weights_of(node)} for nodes in operations]
        costs = _measure_layers(trace, layers_of_stages(trace, tensors), module, example, devices)
    return [replace(cost, layer=layer) for cost, layer in zip(costs, layers, strict=True)]


def _measure_layers(
    capture: Capture,
    layers: Sequence[Layer],
    module: nn.Module,
    example: Arguments,
    devices: Sequence[torch.device],
) -> list[Cost]:
    needed = capture.differentiable(module)
    tensors = named_tensors(module)
    weights = named_weights(module)  # with large buffers, which is how quantised weights are stored
    by_rows = shardable(capture, module, len(devices)) if len(devices) > 1 else frozenset()
    # Compile each layer as a stage of its own.
    parts = compile_stages(
        capture,
        layers,
        range(1, len(layers) + 1),
        lambda nodes: {**seeded(nodes), **(sharded(nodes) if by_rows else {})},
    )

    # Resident weights give way to the largest layer, which may be a whole stage.
    make_room(module, devices[0], max(_bytes([tensors[name] for name in part.named]) for part in parts))

    last_use = {name: number for number, part in enumerate(parts) for name in part.takes}
    values = dict(capture.named(example))
    seen = set[str]()
    similar: dict[Hashable, list[Cost]] = {}
    costs: list[tuple[Cost, list[Cost]]] = []  # each layer's cost, and those of all layers of its structure
    for number, (layer, part) in enumerate(zip(layers, parts, strict=True)):
        inputs = [values[name] for name in part.takes]
        forward, backward, kept, outputs = _measure(
            part, tensors, inputs, needed, devices, by_rows, capture.written
        )
        values.update(zip(part.gives, outputs, strict=True))
        # Free the values that no later layer uses.
        values = {name: value for name, value in values.items() if last_use.get(name, -1) > number}

        first_used = [tensors[name] for name in part.named - seen]
        parameters = sum(tensors[name].numel() for name in (part.named - seen) & weights.keys())
        seen |= part.named
        cost = Cost(
            layer,
            forward,
            backward,
            parameters,
            _bytes(first_used),
            sum(kept),
            _bytes(outputs),
            part.named,
            kept,
        )
        group = similar.setdefault(_structure(part, tensors, inputs), [])
        group.append(cost)
        costs.append((cost, group))

    return [
        replace(cost, forward=median(c.forward for c in group), backward=median(c.backward for c in group))
        for cost, group in costs
    ]


def _bytes(values: Sequence[Any]) -> int:
    return sum(value.nbytes for value in values if isinstance(value, Tensor))


def _structure(part: StageGraph, tensors: Mapping[str, Tensor], inputs: Sequence[Any]) -> Hashable:
    """Describe what decides a layer's time: its operands, and its operations other than cheap ones."""
    operands = (*inputs, *(tensors[name] for name in part.tensors if isinstance(name, str)))
    operations = [
        (node.target, str([arg for arg in node.args if isinstance(arg, list)]))
        for node in part.run.graph.nodes
        if node.op == "call_function" and not getattr(node.target, "is_view", False)
        if torch.Tag.pointwise not in getattr(node.target, "tags", ())
    ]
    return *operations, *((t.shape, t.dtype, t.requires_grad) for t in operands if isinstance(t, Tensor))


def _measure(
    part: StageGraph,
    tensors: Mapping[str, Tensor],
    inputs: Sequence[Any],
    needed: frozenset[str],
    devices: Sequence[torch.device],
    by_rows: Collection[str],
    written: Collection[str],
) -> tuple[float, float, tuple[int, ...], Sequence[Any]]:
    """Return a layer's forward and backward seconds, its saved bytes on each device, and its outputs."""
    loaded = {}
    for name in part.named:
        may_change = name in written or not isinstance(tensors[name], nn.Parameter)
        value = materialize(tensors[name])
        value = split_rows(value, devices) if name in by_rows else value.to(devices[0], copy=may_change)
        loaded[name] = value.requires_grad_(tensors[name].requires_grad)
    stage = Stage(part, loaded.__getitem__, devices, part.named)
    stage.placed = True

    weights = {
        shard.untyped_storage().data_ptr() for tensor in loaded.values() for shard in shards_of(tensor)
    }
    saved: dict[int, tuple[int, int]] = {}  # the shard and the bytes of each storage, by its address

    def record(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        shard = devices.index(tensor.device) if tensor.device in devices else 0
        saved[storage.data_ptr()] = shard, storage.nbytes()
        return tensor.detach()  # an output that referred to its own graph would never be freed

    stage.begin(needed)
    # The first pass finds what autograd saves, and the later passes are timed.
    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        outputs = stage.forward(0, inputs, 0)
    forward, backward = zip(*(_timed(stage, inputs, needed) for _ in range(_REPEATS)), strict=True)

    activations = [storage for address, storage in saved.items() if address not in weights]
    kept = tuple(sum(size for owner, size in activations if owner == shard) for shard in range(len(devices)))
    return median(forward), median(backward), kept, outputs


def _timed(stage: Stage, inputs: Sequence[Any], needed: frozenset[str]) -> tuple[float, float]:
    """Return the seconds of one forward pass and of one backward pass."""
    stage.begin(needed)
    begin = _now(stage)
    outputs = stage.forward(0, inputs, 0)
    forward_end = _now(stage)
    gradients = [
        torch.ones_like(value) if name in needed and isinstance(value, Tensor) else None
        for name, value in zip(stage.part.gives, outputs, strict=True)
    ]
    backward_begin = _now(stage)
    stage.backward(0, gradients)
    return forward_end - begin, _now(stage) - backward_begin


def _now(stage: Stage) -> float:
    """Return the time in seconds once the stage's devices are idle."""
    for device in stage.devices:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
    return time.perf_counter()
