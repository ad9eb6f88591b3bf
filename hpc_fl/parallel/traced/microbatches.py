"""The default number of micro-batches, which keeps a pipeline's devices busy.

While a pipeline of D devices fills and drains, each device waits for D - 1 micro-batches. With v stages on
each device, that wait is v times shorter (Narayanan et al.: Efficient Large-Scale Language Model Training on
GPU Clusters, SC 2021).

BatchNorm normalises each micro-batch by itself. If a layer would see too few values, the default gives up
busy devices for the accuracy, as far as the memory allows.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from math import ceil, inf
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.forward import Arguments, invoke
from hpc_fl.core.memory_limit import address_space_left
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state.preserve import preserved_buffers
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.traced.samples import divide, leaf_dims

_MOST_IDLE: Final = 0.25
_FEWEST: Final = 4
_BATCHNORM_SAMPLES: Final = 8
"""BatchNorm normalises each micro-batch by itself, and loses accuracy quickly on fewer samples."""
_BATCHNORM_VALUES: Final = 32
"""The fewest values of a channel, over a micro-batch's samples and positions, that keep the accuracy."""
_MEMORY_SHARE: Final = 0.5
"""Larger micro-batches must fit into this share of the free memory, since a plan only estimates its peak."""


def idle_share(samples: int, microbatches: int, stages: int, devices: int) -> float:
    """Return the share of a step in which equally fast stages wait, under the schedule ``1f1b``."""
    # Time is counted in samples: a device works on all of them, and waits for D - 1 micro-batches, divided
    # by its number of stages.
    largest = ceil_div(samples, microbatches)
    waiting = (devices - 1) * largest * devices / stages
    return waiting / (samples + waiting)


def with_default_microbatches(
    options: PipelineOptions, module: nn.Module, example: Arguments
) -> PipelineOptions:
    """Return ``options`` with the fewest micro-batches for at most 25% idle time, or the most that can be.

    Args:
        options: The other settings of the pipeline.
        module: The module, in the mode in which it trains.
        example: The arguments of a whole batch.
    """
    dims = leaf_dims(example, options.batch_dim)
    samples = _samples(example, dims)
    most = max(_FEWEST, samples // (_BATCHNORM_SAMPLES if _batch_norms(module) else 1))
    idle = partial(idle_share, samples, stages=options.stages, devices=len(options.devices))
    number = next((count for count in range(_FEWEST, most) if idle(count) <= _MOST_IDLE), most)
    # With more micro-batches than half the samples, some have a single sample, which not every module takes.
    if number > max(_FEWEST, samples // 2) and not _takes_one_sample(module, example, dims, samples):
        number = max(_FEWEST, samples // 2)
    return replace(options, microbatches=number)


def microbatches_of(plan: Plan, batch: Arguments) -> int:
    """Return a batch's number of micro-batches. Enlarged ones are only known to fit at the example's size."""
    if plan.enlarged is None:
        return plan.options.microbatches
    size, usual = plan.enlarged
    return min(usual, ceil(_samples(batch, plan.capture.input_dims) / size))


def with_room_for_batchnorm(
    plan: Plan, module: nn.Module, example: Arguments, groups: Sequence[Transport]
) -> Plan:
    """Return a plan of the default micro-batches with fewer, if BatchNorm needs that and they fit.

    Every rank of ``groups`` must call this, and all get the same number.
    """
    if not _batch_norms(module):
        return plan

    dims = plan.capture.input_dims
    usual = plan.options.microbatches
    samples = _samples(example, dims)
    # divide() returns the sizes and the micro-batches, of which the first is tried.
    needed = _samples_for_batchnorm(module, plan.capture.divide(example, usual)[1][0], dims)
    wanted = usual if needed == 1 else min(usual, max(1, samples // needed))
    number = next((count for count in range(wanted, usual) if _fits(_resized(plan, samples, count))), usual)
    if number > wanted:
        text = (
            "BatchNorm may lose accuracy, because the memory may not hold micro-batches of "
            f"{min(needed, samples)} samples. If it does, set parallel.microbatches to {wanted}. Otherwise "
            "freeze these layers, or use GroupNorm."
        )
        logging.getLogger(__name__).warning(recorded(text))

    for group in groups:
        number = max(allgather_json(group, number))
    return plan if number == usual else _resized(plan, samples, number)


def _resized(plan: Plan, samples: int, microbatches: int) -> Plan:
    """Return the plan for fewer micro-batches. Its costs are scaled, as measuring could exhaust memory."""
    size = ceil(samples / microbatches)
    factor = size / ceil(samples / plan.options.microbatches)
    return replace(
        plan,
        options=replace(plan.options, microbatches=microbatches),
        costs=tuple(cost.times(factor) for cost in plan.costs),
        enlarged=(size, plan.options.microbatches),
    )


def _fits(plan: Plan) -> bool:
    peaks = [plan.memory(stage) / _MEMORY_SHARE for stage in range(plan.options.stages)]
    within_rooms = all(peak <= room for peak, room in zip(peaks, plan.room, strict=True))
    return within_rooms and sum(peaks) <= (address_space_left() or inf)


def _samples_for_batchnorm(module: nn.Module, microbatch: Arguments, dims: Sequence[int | None]) -> int:
    """Return the fewest samples that give each BatchNorm layer enough values, or 1 if that is unknown."""
    values: list[int] = []

    def count(_layer: nn.Module, _inputs: Any, normalised: Tensor) -> None:
        values.append(normalised.numel() // normalised.shape[1])

    try:
        with GLOBAL_GENERATORS, eager_trial(), preserved_buffers(module), ExitStack() as hooks:
            for layer in _batch_norms(module):
                hooks.enter_context(layer.register_forward_hook(count))
            with _evaluating(module):
                invoke(module, pytree.tree_map_only(Tensor, torch.clone, microbatch))
        return ceil(_BATCHNORM_VALUES * _samples(microbatch, dims) / min(values))
    except Exception:  # The module need not work in evaluation mode, or call these layers in it.
        return 1


def _samples(arguments: Arguments, dims: Sequence[int | None]) -> int:
    leaves = zip(pytree.tree_leaves(arguments), dims, strict=True)
    return next((leaf.shape[dim] for leaf, dim in leaves if dim is not None), 1)


@contextmanager
def _evaluating(module: nn.Module) -> Iterator[None]:
    """Run trial passes in evaluation mode, and restore the layers' modes and the random state."""
    modes = {layer: layer.training for layer in module.modules()}
    gpus = list({param.device for param in module.parameters() if param.is_cuda})
    try:
        with torch.no_grad(), torch.random.fork_rng(devices=gpus):
            module.eval()
            yield
    finally:
        for layer, training in modes.items():
            layer.training = training


def _takes_one_sample(
    module: nn.Module, example: Arguments, dims: Sequence[int | None], samples: int
) -> bool:
    """Return whether one sample gives outputs with as many dimensions as two, which squeeze() prevents."""
    try:
        parts = pytree.tree_map_only(Tensor, torch.clone, divide(example, dims, [1, 2, samples - 3])[:2])
        with _evaluating(module):
            outputs = [pytree.tree_leaves(invoke(module, part)) for part in parts]
    except Exception:  # Planning reports a failure that larger micro-batches have too.
        return False
    ndims_of_one, ndims_of_two = (
        [leaf.dim() for leaf in leaves if isinstance(leaf, Tensor)] for leaves in outputs
    )
    return ndims_of_one == ndims_of_two


def idle_notice(module: nn.Module, samples: int, microbatches: int, stages: int, devices: int) -> str | None:
    """Say what to change if the devices wait for more than 25% of a step, and otherwise return None."""
    if (idle := idle_share(samples, microbatches, stages, devices)) <= _MOST_IDLE:
        return None

    needed = ceil_div(3 * (devices - 1) * devices, stages)  # Three times the wait is 75% of the step.
    has_norms = bool(_batch_norms(module))
    count = min(microbatches, samples)
    # With BatchNorm, suggest the present size of a micro-batch, limited to between 8 and 32 samples.
    microbatch_size = max(_BATCHNORM_SAMPLES, min(_BATCHNORM_VALUES, samples // count)) if has_norms else 1
    least = needed * microbatch_size

    if samples < least:
        remedy = f"a batch of {least} samples in {needed} micro-batches"
    else:
        remedy = "more micro-batches"
    plural = "es" if count > 1 else ""
    caveat = " Smaller micro-batches can cost BatchNorm accuracy." if has_norms else ""
    return (
        f"the pipeline's {devices} devices wait for about {idle:.0%} of each step, because a batch of "
        f"{samples} samples has {count} micro-batch{plural}. For at most 25%, use {remedy}, "
        f"or fewer stages.{caveat}"
    )


def _batch_norms(module: nn.Module) -> list[nn.Module]:
    return [
        layer
        for layer in module.modules()
        if isinstance(layer, nn.modules.batchnorm._BatchNorm) and layer.training
    ]
