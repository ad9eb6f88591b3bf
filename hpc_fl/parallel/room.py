"""Share the free memory of a party's devices among its stages, and agree on the cuts that follow from it."""

from collections.abc import Sequence

import numpy as np
from torch import nn

from hpc_fl.comm.transport import Transport
from hpc_fl.parallel.capacity import allocated_on, fair_shares
from hpc_fl.parallel.workers import Workers


def free_per_group(module: nn.Module, workers: Workers, world: Transport) -> list[float]:
    """Return the bytes that each group of ``workers`` may use for the module. Every rank must call this."""
    devices = [device for group in workers.groups for device in group]
    shares = zip(devices, fair_shares(devices, world), strict=True)
    free = {device: share + allocated_on(module, device) / devices.count(device) for device, share in shares}
    # Shards are equally large, so the device with the least memory limits its group.
    return [len(group) * min(free[device] for device in group) for group in workers.groups]


def room_of_stages(free: Sequence[float], stages: int) -> list[float]:
    """Return each stage's share of the ``free`` bytes of its device, which its stages share evenly."""
    places = len(free)
    return [free[stage % places] / len(range(stage % places, stages, places)) for stage in range(stages)]


def agreed_ends(ends: Sequence[int], groups: Sequence[Transport]) -> tuple[int, ...]:
    """Return the ends of the stages on each group's rank 0, since ranks measure different times."""
    agreed = np.array(ends)
    for group in groups:
        group.broadcast(agreed)
    return tuple(agreed.tolist())
