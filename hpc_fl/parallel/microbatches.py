"""The default number of micro-batches, which keeps a pipeline's devices busy.

While a pipeline of D devices fills and drains, each device waits for D - 1 micro-batches. With v stages on
each device, that wait is v times shorter (Narayanan et al.: Efficient Large-Scale Language Model Training on
GPU Clusters, SC 2021).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Arguments, invoke
from hpc_fl.parallel.plan import PipelineOptions
from hpc_fl.parallel.samples import divide, leaf_dims

_MOST_IDLE: Final = 0.25
_FEWEST: Final = 4
_BATCHNORM_SAMPLES: Final = 8
"""BatchNorm normalises each micro-batch by itself, and loses accuracy quickly on fewer samples."""


def idle_share(samples: int, microbatches: int, stages: int, devices: int) -> float:
    """Return the share of a step in which equally fast stages wait, under the schedule ``1f1b``."""
    largest = -(-samples // microbatches)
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
    leaves = zip(pytree.tree_leaves(example), dims, strict=True)
    samples = next((leaf.shape[dim] for leaf, dim in leaves if dim is not None), 1)
    most = max(_FEWEST, samples // (_BATCHNORM_SAMPLES if _has_batchnorm(module) else 1))
    idle = partial(idle_share, samples, stages=options.stages, devices=len(options.devices))
    number = next((one for one in range(_FEWEST, most) if idle(one) <= _MOST_IDLE), most)
    if number > max(_FEWEST, samples // 2) and not _takes_one_sample(module, example, dims, samples):
        number = max(_FEWEST, samples // 2)
    return replace(options, microbatches=number)


@torch.no_grad()
def _takes_one_sample(
    module: nn.Module, example: Arguments, dims: Sequence[int | None], samples: int
) -> bool:
    """Return whether one sample gives outputs with as many dimensions as two, which squeeze() prevents."""
    modes = {layer: layer.training for layer in module.modules()}
    gpus = list({one.device for one in module.parameters() if one.is_cuda})
    try:
        parts = pytree.tree_map_only(Tensor, torch.clone, divide(example, dims, [1, 2, samples - 3])[:2])
        with torch.random.fork_rng(devices=gpus):
            outputs = [pytree.tree_leaves(invoke(module.eval(), part)) for part in parts]
    except Exception:  # Planning reports a failure that larger micro-batches have too.
        return False
    finally:
        for layer, training in modes.items():
            layer.training = training
    one, two = ([leaf.dim() for leaf in leaves if isinstance(leaf, Tensor)] for leaves in outputs)
    return one == two


def idle_notice(module: nn.Module, samples: int, microbatches: int, stages: int, devices: int) -> str | None:
    """Say what to change if the devices wait for more than 25% of a step, and otherwise return None."""
    if (idle := idle_share(samples, microbatches, stages, devices)) <= _MOST_IDLE:
        return None
    needed = -(-3 * (devices - 1) * devices // stages)  # Three times the wait is 75% of the step.
    least = needed * (_BATCHNORM_SAMPLES if _has_batchnorm(module) else 1)
    remedy = (
        f"a batch of {least} samples in {needed} micro-batches" if samples < least else "more micro-batches"
    )
    return (
        f"the pipeline's {devices} devices wait for about {idle:.0%} of each step, because a batch of "
        f"{samples} samples has {min(microbatches, samples)} micro-batches. For at most 25%, use {remedy}, "
        "or fewer stages."
    )


def _has_batchnorm(module: nn.Module) -> bool:
    return any(isinstance(one, nn.modules.batchnorm._BatchNorm) and one.training for one in module.modules())
