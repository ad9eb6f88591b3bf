"""Removes what a NaN leaves outside the trained weights, which would exclude an island for good."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpc_fl.errors import ModelError, few
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands, digest
from hpc_fl.optimizers.diloco.island import Island
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.dtensors import local_part

logger = logging.getLogger(__name__)

_ZERO_AT_FIRST: Final = {"step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum"}
"""The state of Adam, SGD and Adagrad. It is reset in place, as CUDA graphs and checkpoints rely on it."""


def reset_optimizers(optimizers: Collection[Optimizer], shard: LocalShard, island: Island) -> None:
    """Reset each optimiser state that is not finite in some shard. The whole island must call this."""
    parameters = shard.all_parameters().values()
    spoilt_here = [
        any(not _are_finite(optimizer.state.get(parameter, {}).values()) for optimizer in optimizers)
        for parameter in parameters
    ]
    for parameter, is_spoilt in zip(parameters, island.max(*map(int, spoilt_here)), strict=True):
        if is_spoilt:
            for optimizer in optimizers:
                state = optimizer.state.get(parameter, {})
                if state.keys() <= _ZERO_AT_FIRST and all(map(torch.is_tensor, state.values())):
                    for tensor in state.values():
                        tensor.zero_()
                else:  # Only the optimiser knows the first values, and sets them in its next step.
                    optimizer.state.clear()


def replace_non_finite(
    names: Sequence[str],
    changed: Collection[str],
    shard: LocalShard,
    across: AcrossIslands,
    *,
    is_stuck: bool,
) -> None:
    """Give each ``changed`` tensor of ``names`` that is not finite the other islands' mean (collective).

    A tensor with a NaN in all islands is lost. That raises ModelError if every island ``is_stuck``, and
    otherwise only warns.
    """
    if not across.agree(digest(shard.whole_shapes(names))) or not names:
        return

    spoilt_on_rank = (name in changed and not _are_finite(shard.blocks([name])) for name in names)
    spoilt_on_island = across.island.max(*map(int, spoilt_on_rank))
    spoilt_anywhere = across.vote(*spoilt_on_island)
    lost = []
    for name, is_spoilt, anywhere in zip(names, spoilt_on_island, spoilt_anywhere, strict=True):
        if anywhere:
            mean = across.shard_mean(shard.read([name]), counts=True)
            if is_spoilt and _are_finite([mean]):
                shard.write([name], mean)
            if name not in shard.statistics and across.island.max(int(mean.isnan().any()))[0]:
                lost.append(name)

    message = (
        f"{shard.words.name}: a NaN has reached {few(lost)} in all {shard.words.islands}, so none can "
        "restore the values. Resume from a checkpoint, and update these tensors only after a finite loss."
    )
    # The training may not depend on these tensors, so it continues while any island is not stuck.
    if lost and not across.vote(int(not is_stuck))[0]:
        raise ModelError(message)
    if lost and across.island.first and across.transport.rank == 0:
        logger.warning(message)


def _are_finite(values: Iterable[object]) -> bool:
    tensors = (local_part(value) for value in values if isinstance(value, Tensor))
    return all(tensor.to_dense().float().isfinite().all() for tensor in tensors)
