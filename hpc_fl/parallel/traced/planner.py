"""Choose the cuts of a pipeline from measurements of the layers and of the free memory."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.forward import Arguments
from hpc_fl.errors import ConfigError, TraceError
from hpc_fl.models.hub_kernels import disable_hub_kernels
from hpc_fl.parallel.balance import balance, relaxed_limits, too_few_layers
from hpc_fl.parallel.memory import Footprint, TensorSize, tensor_sizes
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.room import agreed_ends, free_per_group, room_of_stages
from hpc_fl.parallel.traced.buffer_updates import advancing_buffers
from hpc_fl.parallel.traced.capture import TRACING, Capture, capture
from hpc_fl.parallel.traced.cut import Layer, layers_at_cuts, layers_of
from hpc_fl.parallel.traced.independence import require_independent_samples
from hpc_fl.parallel.traced.plan import Plan, activation_bytes
from hpc_fl.parallel.traced.profile import Cost, measure_layers
from hpc_fl.parallel.traced.schedule import make_schedule
from hpc_fl.parallel.traced.tensor_parallel import shardable
from hpc_fl.parallel.traced.trace_check import (
    require_same_gradients,
    settle_python_state,
    warn_of_stored_tensors,
)
from hpc_fl.parallel.workers import Workers

_ATTEMPTS: Final = 3

BALANCES: Final[Mapping[str, Callable[[Cost], float]]] = {
    "time": lambda cost: cost.forward + cost.backward,
    "parameters": lambda cost: cost.parameters,
    "memory": lambda cost: cost.weights + cost.kept,
    "layers": lambda _: 1.0,
}
"""The cost of a layer under each setting of ``parallel.balance``."""


def make_plan(
    module: nn.Module,
    example: Arguments,
    options: PipelineOptions,
    workers: Workers,
    groups: Sequence[Transport] = (),
    *,
    free: Sequence[float] | None = None,
) -> Plan:
    """Trace and measure a module, and choose the cuts that balance its stages within the free memory.

    Args:
        module: The module, which may be deferred. Its kernels from the Hugging Face Hub are turned off.
        example: The arguments of a whole batch.
        options: The settings of the pipeline.
        workers: This rank's devices.
        groups: Ranks that must agree on the cuts. All of them must call this, and each rank 0 decides.
        free: The bytes available at each of ``options.devices``. A caller that passes them also calls
            :meth:`Plan.require_fit`. By default, every rank is taken to have this rank's free memory.

    Returns:
        The plan. If no cuts are expected to fit, it has those that exceed the memory least.

    Raises:
        ModelError: If the module or its batches cannot be divided, or if it cannot fit and ``free`` is not
            given.
        ConfigError: If the options contradict each other.
    """
    # The schedule is made here only to reject invalid options before the slow work.
    make_schedule(options.schedule, options.stages, len(options.devices), options.microbatches)
    if options.balance not in BALANCES:
        raise ConfigError(f"parallel.balance: got {options.balance!r}, expected one of {', '.join(BALANCES)}")
    if options.cuts and len(options.cuts) != options.stages - 1:
        raise ConfigError(f"parallel.cuts: {len(options.cuts)} cuts make {len(options.cuts) + 1} stages")

    disable_hub_kernels(module)  # They stay off, because the module may be traced again during training.
    trace = partial(
        capture, module, example, options.samples, batch_dim=options.batch_dim, collated=options.collated
    )
    with TRACING:
        traced = trace()
        _, batches = traced.divide(example, options.microbatches)
        # Copies, because the module may change its inputs in place.
        microbatch = pytree.tree_map_only(Tensor, torch.clone, batches[0])
        if settle_python_state(traced, module, microbatch):
            traced = trace()
        warn_of_stored_tensors(traced)
        layers = layers_at_cuts(traced, options.cuts) if options.cuts else layers_of(traced)
        require_same_gradients(traced, module, microbatch)
        if options.microbatches > 1:
            require_independent_samples(traced, module, batches)
            traced.advancing.update(advancing_buffers(traced, module, batches, options))
        costs = _costs_by_device(traced, layers, module, microbatch, workers)

    sizes = tensor_sizes(module, shardable(traced, module, workers.shards) if workers.sharded else ())
    ranks = len(options.devices) // len(workers.groups)
    available = free or free_per_group(module, workers, solo()) * ranks
    room = room_of_stages(available, options.stages)
    # With explicit cuts, each stage is exactly one layer. Otherwise these ends are replaced below.
    plan = Plan(
        options, traced, tuple(costs[0]), tuple(range(1, options.stages + 1)), sizes, workers.groups, room
    )
    if not options.cuts:
        if len(layers) < options.stages:
            raise TraceError(*too_few_layers(module, [layer.name for layer in layers], options.stages))
        # The speed of each stage's device, relative to the first device.
        speeds = [
            _total_seconds(costs[0]) / _total_seconds(costs[stage % len(costs)])
            for stage in range(options.stages)
        ]
        plan = _balanced(plan, speeds)

    plan = replace(plan, ends=agreed_ends(plan.ends, groups))
    if free is None:
        for rank in range(ranks):
            plan.require_fit(module, rank, solo())
    return plan


def _balanced(plan: Plan, speeds: Sequence[float]) -> Plan:
    """Return ``plan`` with the cuts that balance its stages within their room, or that exceed it least.

    The search adds up bytes by layer, which misses copies of tied weights and temporaries. If these make a
    stage too large, they are taken from its room and the search is repeated.
    """
    options = plan.options
    stages = range(plan.options.stages)
    stored = _stored_bytes(plan.costs, plan.sizes, options.footprint)
    memory = [np.add(stored, activation_bytes(options, stage, plan.costs)).tolist() for stage in stages]
    work = list(map(BALANCES[options.balance], plan.costs))
    limits = list(plan.room)

    tried: list[tuple[float, Plan]] = []
    for _ in range(_ATTEMPTS):
        ends = balance(
            work, options.stages, speeds=speeds, memory=memory, limits=relaxed_limits(memory, limits)
        )
        plan = replace(plan, ends=ends)
        peaks = [plan.memory(stage) for stage in stages]
        excess = max(peak - room for peak, room in zip(peaks, plan.room, strict=True))
        if excess <= 0:
            return plan
        tried.append((excess, plan))
        # The bytes that the search counted for each stage's layers. It missed the rest of the peak.
        counted = [sum(memory[stage][(0, *ends)[stage] : ends[stage]]) for stage in stages]
        limits = [plan.room[stage] - peaks[stage] + counted[stage] for stage in stages]
    return min(tried, key=lambda attempt: attempt[0])[1]


def _stored_bytes(costs: Sequence[Cost], sizes: Mapping[str, TensorSize], footprint: Footprint) -> list[int]:
    """Return each layer's peak bytes for the tensors that no earlier layer uses."""
    seen = set[str]()
    stored = []
    # The scratch space depends on a device's largest tensor, so it does not add up over layers.
    additive = replace(footprint, scratch=0)
    for cost in costs:
        stored.append(additive.peak([sizes[name] for name in cost.tensors - seen], 0))
        seen |= cost.tensors
    return stored


def _costs_by_device(
    traced: Capture, layers: Sequence[Layer], module: nn.Module, example: Arguments, workers: Workers
) -> list[list[Cost]]:
    """Return the layers' costs on each device, measuring each kind of device once on its own thread."""
    kinds = [
        torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
        for device in workers.devices
    ]
    measured: dict[int, list[Cost]] = {}

    def measure(number: int) -> None:
        # Only the first device of each kind measures.
        if kinds.index(kinds[number]) == number:
            devices = workers.groups[number][: None if workers.sharded else 1]
            measured[number] = measure_layers(traced, layers, module, example, *devices)

    workers.run(measure)
    return [measured[kinds.index(kind)] for kind in kinds]


def _total_seconds(costs: Sequence[Cost]) -> float:
    return sum(cost.forward + cost.backward for cost in costs)
