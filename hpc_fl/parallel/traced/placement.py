"""Put each parameter and buffer of a split module on the device of the stage or shard that uses it."""

from collections.abc import Collection, Iterable

import torch
from torch import Tensor, nn

from hpc_fl.core.multidevice.layers import split_rows
from hpc_fl.core.slots import replace_tensors
from hpc_fl.models.deferred import materialize, place_tensor
from hpc_fl.parallel.traced.pipeline import Pipeline


def place_tensors(
    module: nn.Module, pipeline: Pipeline, values: Iterable[tuple[str, Tensor]], sharded: Collection[str]
) -> None:
    """Move the module's tensors to their devices, loading one at a time.

    A tensor goes to this rank's first stage that uses it. Parameters and large buffers of other ranks become
    meta tensors and are never loaded.

    Args:
        module: The module to change.
        pipeline: Its stages.
        values: The name and the value, possibly deferred, of each parameter and buffer.
        sharded: The names of the parameters to split by rows over the devices of their stage.
    """
    # The stages are reversed so that a tensor's first stage is written last, and wins.
    stage_of = {name: stage for stage in reversed(pipeline.local_stages) for name in stage.part.named}
    exclusive = pipeline.ownership.exclusive
    replaced: dict[str, Tensor] = {}
    for name, value in values:
        stage = stage_of.get(name, pipeline.local_stages[0])
        if name in exclusive and name not in stage_of and pipeline.owner[name] != pipeline.rank:
            replaced[name] = torch.empty(value.shape, dtype=value.dtype, device="meta")
        elif name in sharded:
            replaced[name] = split_rows(materialize(value), stage.devices)
        else:
            place_tensor(module, name, value, stage.device)
    replace_tensors(module, replaced)
    for stage in pipeline.local_stages:
        # A stage that lists a device twice cannot store a shard of its weights on each.
        stage.placed = len(set(stage.devices)) == len(stage.devices)
