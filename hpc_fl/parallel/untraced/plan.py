"""Choose the cuts of a split without a trace, and predict the memory of its devices."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from math import isfinite
from typing import Final

import torch
from torch import nn

from hpc_fl.comm.transport import Transport
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.parallel.balance import balance, too_few_layers
from hpc_fl.parallel.capacity import Demand, allocated_on, require_fit, with_host_demand
from hpc_fl.parallel.memory import TensorSize, tensor_sizes
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.untraced.activations import with_activations
from hpc_fl.parallel.untraced.layers import WholeLayer, ends_at_cuts, whole_layers

_TEMPORARIES: Final = 3
"""Tensors of the widest output's size that are not saved: the logits, their gradient, and the loss's."""


@dataclass(frozen=True)
class UntracedPlan:
    """The division of a model's layers into stages that take turns.

    Attributes:
        options: The settings of the split. Those of a pipeline's schedule have no meaning here.
        layers: The layers, in the order in which the model registers them.
        ends: The index after the last layer of each stage.
        sizes: The sizes of the module's tensors by name.
        accumulates: Whether the gradients of an earlier batch exist throughout a pass.
    """

    options: PipelineOptions
    layers: tuple[WholeLayer, ...]
    ends: tuple[int, ...]
    sizes: Mapping[str, TensorSize]
    accumulates: bool = False

    @cached_property
    def stages(self) -> list[tuple[WholeLayer, ...]]:
        """The layers of each stage."""
        return [self.layers[begin:end] for begin, end in pairwise((0, *self.ends))]

    @cached_property
    def tensors(self) -> list[frozenset[str]]:
        """The names of the parameters and buffers of each stage."""
        return [frozenset(name for layer in layers for name in layer.tensors) for layers in self.stages]

    def device_of(self, stage: int) -> torch.device:
        """Return the device of a stage."""
        return self.options.devices[stage % len(self.options.devices)]

    def device_memory(self, evaluation: Sequence[float] = ()) -> dict[tuple[int, torch.device], int]:
        """Return the peak bytes by rank in the party, which is always 0, and device.

        Args:
            evaluation: The bytes of activations in each stage during an evaluation.
        """
        peaks = {}
        for device, layers in self._layers_by_device().items():
            evaluating = [size for stage, size in enumerate(evaluation) if self.device_of(stage) == device]
            peaks[0, device] = self.peak(layers, max(evaluating, default=0))
        return peaks

    def require_fit(self, module: nn.Module, world: Transport) -> None:
        """Check the stages against the free memory. Every rank must call this.

        Raises:
            ModelError: On all ranks of ``world``, if the stages of any of them cannot fit.
        """
        footprint = self.options.footprint
        demands = {}
        for device, layers in self._layers_by_device().items():
            least = footprint.lower_bound(self._sizes_of(layers))
            demands[device] = Demand(least, self.peak(layers), allocated_on(module, device))
        trained = sum(size.master for size in self.sizes.values())
        weights = sum(size.nbytes for size in self.sizes.values())
        with_host = with_host_demand(demands, footprint.on_host * trained, footprint.staged * trained)
        require_fit(with_host, weights, world)

    def peak(self, layers: Sequence[WholeLayer], evaluation: float = 0.0) -> int:
        """Return the peak bytes of a device with ``layers``, given the activations of an evaluation."""
        gradient_bytes = [sum(self.sizes[name].gradient for name in layer.tensors) for layer in layers]
        live_bytes: float = sum(layer.activation_bytes for layer in layers)
        if self.accumulates:  # The gradients of the earlier batch exist already.
            live_bytes += sum(gradient_bytes)

        # The backward pass goes from the last layer to the first. It creates each layer's gradients, and
        # then frees that layer's activations.
        backward_peak = live_bytes
        for layer, gradient in zip(reversed(layers), reversed(gradient_bytes), strict=True):
            backward_peak = max(backward_peak, live_bytes + gradient + _TEMPORARIES * layer.output_bytes)
            live_bytes -= layer.activation_bytes
            if not self.accumulates:
                live_bytes += gradient
        return self.options.footprint.peak(self._sizes_of(layers), backward_peak, evaluation)

    def _layers_by_device(self) -> dict[torch.device, list[WholeLayer]]:
        by_device: dict[torch.device, list[WholeLayer]] = {}
        for stage, layers in enumerate(self.stages):
            by_device.setdefault(self.device_of(stage), []).extend(layers)
        return by_device

    def _sizes_of(self, layers: Sequence[WholeLayer]) -> list[TensorSize]:
        return [self.sizes[name] for layer in layers for name in layer.tensors]


def make_untraced_plan(
    module: nn.Module,
    options: PipelineOptions,
    room: Sequence[float],
    forward: Callable[[], object] | None = None,
    *,
    accumulates: bool = False,
) -> UntracedPlan:
    """Choose the cuts at which the stages fill equal shares of their devices' free memory.

    The stages take turns, so their times do not matter, and the ``balance`` "time" means "memory".

    Args:
        module: The module, which may be deferred.
        options: The settings of the split.
        room: Each stage's share of the free bytes on its device.
        forward: A function that calls the deferred module on a batch, to measure the activations.
        accumulates: Whether the gradients of several batches are added up.

    Raises:
        ModelError: If the module has fewer layers than stages, or a cut names no layer.
        ConfigError: If the cuts make another number of stages.
    """
    if options.cuts and len(options.cuts) != options.stages - 1:
        raise ConfigError(f"parallel.cuts: {len(options.cuts)} cuts make {len(options.cuts) + 1} stages")
    layers = whole_layers(module, options.stages, options.cuts)
    if len(layers) < options.stages and not options.cuts:
        cause, advice = too_few_layers(module, [layer.name for layer in layers], options.stages)
        raise ModelError(f"{cause}. {advice}")
    if forward is not None:
        layers = with_activations(module, layers, forward)
    plan = UntracedPlan(options, tuple(layers), (len(layers),), tensor_sizes(module), accumulates)

    if options.cuts:
        return replace(plan, ends=ends_at_cuts(layers, options.cuts))
    if options.balance == "layers":
        return replace(plan, ends=balance([1.0] * len(layers), options.stages))
    if options.balance == "parameters":
        weights = [sum(plan.sizes[name].nbytes for name in layer.tensors) for layer in layers]
        return replace(plan, ends=balance(weights, options.stages))

    is_known = all(isfinite(free) and free > 0 for free in room)
    shares = list(room) if is_known else [1.0] * options.stages
    ends = balance([plan.peak([layer]) for layer in layers], options.stages, speeds=shares)
    return _with_lowest_peak(replace(plan, ends=ends), shares)


def _with_lowest_peak(plan: UntracedPlan, room: Sequence[float]) -> UntracedPlan:
    """Move single cuts while that relieves the fullest stages. The peaks of layers do not simply add up."""

    def fullness(candidate: UntracedPlan) -> list[float]:
        shares = [candidate.peak(layers) / free for layers, free in zip(candidate.stages, room, strict=True)]
        return sorted(shares, reverse=True)

    while True:
        candidates = [plan]
        for cut, (begin, end) in enumerate(zip((0, *plan.ends), plan.ends[1:], strict=False)):
            places = [place for place in (plan.ends[cut] - 1, plan.ends[cut] + 1) if begin < place < end]
            candidates += [replace(plan, ends=(*plan.ends[:cut], at, *plan.ends[cut + 1 :])) for at in places]
        best = min(candidates, key=fullness)
        if best is plan:
            return plan
        plan = best
