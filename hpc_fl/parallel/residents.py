"""Find room for the weights that stay on the GPUs while a split is planned, and give it up if need be."""

import gc
from collections.abc import Callable

import torch
from torch import nn

from hpc_fl.comm.transport import Transport
from hpc_fl.models.deferred import drop_residents, has_residents
from hpc_fl.models.state.preserve import ModuleState
from hpc_fl.parallel.capacity import fair_shares
from hpc_fl.parallel.workers import Workers


def room_for_residents(workers: Workers, world: Transport) -> dict[torch.device, float]:
    """Return this rank's share of the free bytes of each of its GPUs. Every rank must call this."""
    devices = dict.fromkeys(device for group in workers.groups for device in group)
    gpus = [device for device in devices if device.type == "cuda"]
    return dict(zip(gpus, fair_shares(gpus, world), strict=True))


def retried_without_residents[T](module: nn.Module, work: Callable[[], T]) -> T:
    """Return ``work()``. If that runs out of memory while weights are resident, drop them and repeat it.

    ``work`` must allocate what it needs before it first communicates, since only this rank may repeat it.
    """
    if not has_residents(module):
        return work()
    state = ModuleState(module)
    try:
        return work()
    except torch.OutOfMemoryError:
        drop_residents(module)
    gc.collect()  # The failed pass may have left activations in reference cycles.
    state.restore_values()  # The failed pass may have updated running statistics.
    return work()
